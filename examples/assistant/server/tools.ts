// The model's tools. The trains and hotels are fake, but the handoff to an agent is real.

import { setTimeout as sleep } from "node:timers/promises";

import { type InferUITools, tool } from "ai";
import type { Backend } from "ringpost/backend";
import { z } from "zod";

import { AGENT } from "./login.ts";

export type Tools = InferUITools<ReturnType<typeof createTools>>;

/**
 * Much longer than the timeout for an idle open message, to show that the library keeps the
 * response open during a slow tool call.
 */
const HOTEL_DELAY_MS = 65_000;

export const TRAINS = [
  { train: "EC 13", leaves: "07:33", arrives: "10:50", euros: 49 },
  { train: "EC 15", leaves: "09:33", arrives: "12:50", euros: 34 },
  { train: "EC 21", leaves: "15:33", arrives: "18:50", euros: 58 },
];

/** Creates the tools. `room` and `user` come from the validated request, never from the model. */
export function createTools(ringpost: Backend, room: string, user: string) {
  return {
    searchTrains: tool({
      description: "Lists the trains between two cities.",
      inputSchema: z.object({ from: z.string(), to: z.string(), day: z.string() }),
      execute: (_, { abortSignal: signal }) => sleep(900, TRAINS, { signal }),
    }),
    askHotels: tool({
      description: "Asks the hotels along a route for available rooms. It takes about a minute.",
      inputSchema: z.object({ route: z.string() }),
      execute: async (_, { abortSignal: signal }) => {
        const startedAt = Date.now();
        await sleep(HOTEL_DELAY_MS, null, { signal });
        return { available: true, tookMs: Date.now() - startedAt };
      },
    }),
    bookTrain: tool({
      description: "Buys a ticket with the customer's card.",
      inputSchema: z.object({ train: z.string(), route: z.string(), leaves: z.string(), euros: z.number() }),
      execute: async ({ train }) => {
        console.log(`booked for ${user}: ${JSON.stringify(train)}`);
        return { coach: 4, seat: 61 };
      },
    }),
    handOver: tool({
      description: "Hands this chat over to a person. You get no further messages.",
      inputSchema: z.object({}),
      execute: async () => {
        // A new member immediately sees the chat and its full history.
        await ringpost.addMember(room, AGENT);
        await ringpost.patchRoomData(room, { agent: AGENT });
        return { agent: AGENT };
      },
    }),
  };
}
