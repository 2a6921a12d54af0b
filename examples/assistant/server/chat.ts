// Handles one chat turn. The model's output streams into the HTTP response and into a room, so it
// continues even if the browser disconnects.

import { convertToModelMessages, isStepCount, type LanguageModel, streamText, toUIMessageStream } from "ai";
import { respond, textOf } from "ringpost/ai/backend";
import type { Backend } from "ringpost/backend";
import { z } from "zod";

import { openChat, requireOwner } from "./rooms.ts";
import { createTools } from "./tools.ts";

const INSTRUCTIONS = `You are the assistant of Wayfare, a rail travel agency. Be brief, and write Markdown.
If the customer declines a booking, do not try it again. Hand over to a person if you cannot help.`;

/** The AI SDK's standard request body. `respond` validates the rest of it. */
const Turn = z.object({ id: z.string(), messages: z.array(z.unknown()).min(1) });

export async function handleTurn(ringpost: Backend, model: LanguageModel, user: string, body: unknown) {
  const turn = Turn.safeParse(body).data;
  if (!turn) return new Response("The request is malformed.", { status: 400 });
  const room = turn.id;
  requireOwner(room, user);
  const data = await openChat(ringpost, room, user, textOf(turn.messages.at(-1)));

  // After the handoff to an agent, store the customer's messages without calling the model.
  if (data.agent) return respond(ringpost, { room, user, body });

  return respond(ringpost, {
    room,
    user,
    body,
    // `messages` comes from the room, so a client cannot forge a response or alter what it
    // approves.
    answer: async ({ messages, abortSignal }) => {
      const result = streamText({
        model,
        instructions: INSTRUCTIONS,
        messages: await convertToModelMessages(messages),
        tools: createTools(ringpost, room, user),
        toolApproval: { bookTrain: "user-approval" },
        stopWhen: isStepCount(5),
        abortSignal,
      });
      return toUIMessageStream({ stream: result.stream });
    },
  });
}
