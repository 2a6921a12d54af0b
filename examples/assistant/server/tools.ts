// What the model can do. The trains and hotels are made up; the handover is real.

import { setTimeout as sleep } from "node:timers/promises";

import { type InferUITools, tool } from "ai";
import type { Backend } from "ringpost/backend";
import { z } from "zod";

import { AGENT } from "./login.ts";

export type Tools = InferUITools<ReturnType<typeof createTools>>;

/** Longer than the 60 s after which a node closes a silent answer. The library keeps the answer open meanwhile. */
const HOTELS_TAKE_MS = 65_000;

export const TRAINS = [
  { train: "EC 13", leaves: "07:33", arrives: "10:50", euros: 49 },
  { train: "EC 15", leaves: "09:33", arrives: "12:50", euros: 34 },
  { train: "EC 21", leaves: "15:33", arrives: "18:50", euros: 58 },
];

/** The room and the user come from the checked request, never from the model. */
export function createTools(ringpost: Backend, room: string, user: string) {
  return {
    searchTrains: tool({
      description: "Lists the trains between two cities.",
      inputSchema: z.object({ from: z.string(), to: z.string(), day: z.string() }),
      execute: (_, { abortSignal: signal }) => sleep(900, TRAINS, { signal }),
    }),
    askHotels: tool({
      description: "Asks the hotels along a route for free rooms. It takes about a minute.",
      inputSchema: z.object({ route: z.string() }),
      execute: async (_, { abortSignal: signal }) => {
        const began = Date.now();
        await sleep(HOTELS_TAKE_MS, null, { signal });
        return { available: true, tookMs: Date.now() - began };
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
        // A new member has the chat in its list at once, with all that was said.
        await ringpost.addMember(room, AGENT);
        await ringpost.patchRoomData(room, { agent: AGENT });
        return { agent: AGENT };
      },
    }),
  };
}
