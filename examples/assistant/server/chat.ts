// Handles one chat turn. The model's output streams into a room instead of the HTTP response, so it
// continues even if the browser disconnects.

import { convertToModelMessages, isStepCount, type LanguageModel, streamText, toUIMessageStream } from "ai";
import { respond, textOf } from "ringpost/ai/backend";
import type { Backend } from "ringpost/backend";
import { z } from "zod";

import { createTools } from "./tools.ts";

const INSTRUCTIONS = `You are the assistant of Wayfare, a rail travel agency. Be brief, and write Markdown.
If the customer declines a booking, do not try it again. Hand over to a person if you cannot help.`;

/** The frontend names new chats `chat:RANDOM:USER`. `respond` validates the rest of the body. */
const Turn = z.object({ id: z.string(), message: z.unknown() });
const ownerOf = (room: string) => /^chat:\w{1,32}:(.+)$/.exec(room)?.[1];

export async function handleTurn(ringpost: Backend, model: LanguageModel, user: string, body: unknown) {
  const turn = Turn.safeParse(body).data;
  if (!turn) return new Response("The request is malformed.", { status: 400 });
  const room = turn.id;
  if (ownerOf(room) !== user) return new Response("This is not your chat.", { status: 403 });

  // The first message creates the chat. Membership grants read and write permission, and adding an
  // existing member has no effect.
  await ringpost.addMember(room, user);
  const { data } = await ringpost.getRoomData(room);
  if (!data.title) await ringpost.patchRoomData(room, { title: [...textOf(turn.message)].slice(0, 80).join("") });

  // After the handoff to an agent, store the customer's messages without calling the model.
  if (data.agent) return respond(ringpost, { user, body });

  return respond(ringpost, {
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
