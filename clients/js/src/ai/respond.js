// `respond` is `relay` for apps without a database. It builds the prompt from the room, so it also
// has to reject requests that contradict the room.

import { createUIMessageStreamResponse } from "ai";

import { authorize, checkUser, Claim } from "./claim.js";
import { loadStored } from "./history.js";
import { canContinue, isAllowedFile, toPrompt } from "./prompt.js";
import { errorResponse, transmit, withDefaults } from "./relay.js";
import { ALREADY_CLAIMED, NOT_THE_ASKER, parse, Rejection } from "./request.js";
import { copyOf, decisionOf, isWaiting, withDecisions } from "./tools.js";
import { origins, originOfTurn, partsOf, toMessage, treeOf } from "./turns.js";

/** @import * as Api from "../../ai-backend.d.ts" */
/** @import { Backend } from "../../backend.d.ts" */
/** @import { Request } from "./request.js" */
/** @import { Stored, Turn } from "./turns.js" */
/** @typedef {Api.RespondOptions & import("./relay.js").Settings} Settings */

const movedOn = () => new Rejection(409, "The chat has moved on.");

/** @type {typeof Api.respond} */
export async function respond(backend, options) {
  const settings = withDefaults(options);
  const { room, user, assistant, answer, messagesMax, onError } = settings;
  try {
    const request = parse(settings.body);
    checkUser(settings);
    await authorize(backend, settings);
    const load = () => loadStored(backend, room, messagesMax, user);
    const before = treeOf(await load(), assistant);
    let continued;
    if (request.isContinuation) continued = await checkContinuation(request, before.path, settings);
    else checkPrompt(request, before, settings);

    const claim = new Claim(backend, request, settings, continued);
    const requestId = await claim.store();
    if (!answer) {
      const stream = new ReadableStream({ start: (controller) => controller.close() });
      return createUIMessageStreamResponse({ stream });
    }
    const id = await claim.open(requestId);

    /** @param {AbortSignal} abortSignal */
    const chunks = async function* (abortSignal) {
      // Read again, for the moderated prompt and for any response that began at the same time.
      const stored = await load();
      await stopEarlier(backend, stored, id, settings);
      const sent = stored.find((other) => other.from === user && other.id === requestId);
      const isAsSent = JSON.stringify(sent?.body) === JSON.stringify(await claim.body());
      const messages = await promptFor(stored, id, isAsSent ? request : undefined, settings);
      yield* /** @type {AsyncIterable<any>} */ (await answer({ messages, abortSignal }));
    };
    return await transmit(backend, { request, id, settings }, chunks);
  } catch (error) {
    return errorResponse(error, { ...settings, onError });
  }
}

/**
 * @param {Request} request
 * @param {ReturnType<typeof treeOf>} tree
 * @param {Settings} settings
 */
function checkPrompt({ message, isNew, isRegeneration }, { path }, settings) {
  if (!message.id) throw new Rejection(400, "The request does not end in an AI SDK message.");
  const index = path.findIndex(({ id }) => id === message.id);
  if (!isNew && index >= 0 && path.slice(index + 1).some(({ owner }) => owner !== settings.user)) {
    throw new Rejection(409, "Another user has sent a message since then.");
  }
  if (isRegeneration && message.role === "assistant") return;
  const parts = partsOf(message);
  if (message.role !== "user" || parts.every((part) => part.type === "text" && !part.text)) {
    throw new Rejection(400, "A prompt must have the role user, and text, a file or data.");
  }
  const isForbidden = (/** @type {any} */ { type, url }) =>
    type === "file" && !isAllowedFile(url, settings);
  if (settings.answer && parts.some(isForbidden)) {
    throw new Rejection(400, "A file must be a base64 data URL, or have a URL that is allowed.");
  }
}

/**
 * Returns the room's version of the response that the request continues.
 * @param {Request} request
 * @param {Turn[]} path
 * @param {Settings} settings
 */
async function checkContinuation({ message }, path, { user, answer }) {
  const turn = path.at(-1);
  if (!answer || !turn?.header || turn.id !== message.id) throw movedOn();
  if (turn.owner !== user) throw new Rejection(403, NOT_THE_ASKER);
  const stored = await toMessage(turn);
  const waiting = stored.parts.filter(isWaiting);
  const isBehind = turn.segments.length > 1 && stored.parts.length > message.parts.length;
  if (turn.last.state === "open" || isBehind) throw new Rejection(409, ALREADY_CLAIMED);
  if (!canContinue(turn, waiting.length > 0)) {
    throw new Rejection(409, "This response is incomplete and cannot be continued.");
  }
  if (!waiting.every((call) => decisionOf(call, copyOf(call, message.parts)))) {
    throw new Rejection(409, "A tool call is still waiting for its approval or output.");
  }
  return stored;
}

/**
 * Cancels the open responses before the one with this ID.
 * @param {Backend} backend
 * @param {Stored[]} stored
 * @param {string} id
 * @param {Settings} settings
 */
async function stopEarlier(backend, stored, id, { assistant, room }) {
  for (const { from, state, id: target } of stored) {
    if (from !== assistant) continue;
    if (target === id) return;
    if (state !== "open") continue;
    await backend.send({ type: "cancel", from, to: { room }, target }).catch((error) => {
      if (error.code !== "closed" && error.code !== "not_found") throw error;
    });
  }
}

/**
 * Returns the prompt for the response with this ID.
 * @param {Stored[]} stored
 * @param {string} id
 * @param {Request | undefined} request supplies the parts that were too large for the room
 * @param {Settings} settings
 */
async function promptFor(stored, id, request, settings) {
  const { assistant } = settings;
  const index = stored.findIndex((other) => other.from === assistant && other.id === id);
  const { path } = treeOf(stored.slice(0, index + 1), assistant);
  const own = path.find(({ header, last }) => header && last.id === id);
  if (!own) throw new Error("the response is not among the latest `messagesMax` messages");
  const earlier = path.slice(0, path.indexOf(own));
  if (own.header?.continues) {
    const last = request ? { ...own, segments: own.segments.slice(0, -1) } : own;
    const message = withDecisions(await toMessage(last), request?.message.parts ?? []);
    origins.set(message, originOfTurn(own));
    return [...(await toPrompt(earlier, settings)), message];
  }
  // A response that has lost a race must not end the prompt, or the model would extend its text.
  while (earlier.at(-1)?.header && earlier.at(-1)?.last.state === "open") earlier.pop();
  const prompt = earlier.find(({ id, header }) => !header && id === request?.message.id);
  if (request?.message.role === "user" && prompt && prompt.last.from === settings.user) {
    const { parts, metadata, ...extra } = request.message;
    prompt.last = { ...prompt.last, body: { parts, metadata, extra } };
  }
  return toPrompt(earlier, settings);
}
