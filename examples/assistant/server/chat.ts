// One turn of a chat. The answer goes into a room, not into the response, so it does not depend on the page.

import { convertToModelMessages, isStepCount, type LanguageModel, streamText, toUIMessageStream } from "ai";
import { respond, textOf } from "ringpost/ai/backend";
import type { Backend } from "ringpost/backend";
import { z } from "zod";

import { createTools } from "./tools.ts";

const INSTRUCTIONS = `You are the assistant of Wayfare, a travel agency for trains. Be brief, and write Markdown.
If the customer declines a booking, do not try it again. Hand over to a person if you cannot help.`;

/** The page names a new chat `chat:RANDOM:USER`. `respond` checks the rest of the request. */
const Turn = z.object({ id: z.string(), message: z.unknown() });
const ownerOf = (room: string) => /^chat:\w{1,32}:(.+)$/.exec(room)?.[1];

export async function takeTurn(ringpost: Backend, model: LanguageModel, user: string, body: unknown) {
  const turn = Turn.safeParse(body).data;
  if (!turn) return new Response("The request is malformed.", { status: 400 });
  const room = turn.id;
  if (ownerOf(room) !== user) return new Response("This is not your chat.", { status: 403 });

  // The first question creates the chat. A membership is the right to read and write, and a repeat changes nothing.
  await ringpost.addMember(room, user);
  const { data } = await ringpost.getRoomData(room);
  if (!data.title) await ringpost.patchRoomData(room, { title: [...textOf(turn.message)].slice(0, 80).join("") });

  // After the handover, the customer's messages are stored and the model keeps quiet.
  if (data.agent) return respond(ringpost, { user, body });

  return respond(ringpost, {
    user,
    body,
    // The messages come from the room, so a page cannot invent an answer or change what it approves.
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
