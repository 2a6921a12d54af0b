// The backend's half of an assistant. docs/reference/ai-sdk.md describes it.
//
// The id of an answer is its lock. It follows from the request, or from the answer that goes on, and the room takes an
// id once. So of all requests for one turn, at any number of backends, one opens the message and calls the model.

import { toParts } from "./chunks.js";
import { loadOne, loadStored } from "./history.js";
import { toPrompt } from "./prompt.js";
import { decisionsOf, movedOn, parse, questionOf, Refusal } from "./request.js";
import { ASSISTANT, headerOf, toMessage, turnsOf } from "./turns.js";

export { textOf } from "./chunks.js";
export { loadMessages, loadText } from "./history.js";
export { originOf } from "./turns.js";

/** @import * as Api from "../../ai-backend.d.ts" */
/** @import { Backend } from "../../backend.d.ts" */
/** @import { Header } from "./turns.js" */
/** @typedef {Api.RespondOptions & Required<Pick<Api.RespondOptions, "assistant" | "onError">>} Settings */

/** The parts of an answer that show nothing. */
const PRELUDE = ["ringpost-answer", "start", "start-step", "text-start", "reasoning-start", "abort"];

/** @type {typeof Api.respond} */
export async function respond(backend, { assistant = ASSISTANT, onError = console.error, ...options }) {
  try {
    return Response.json({ answer: await begin(backend, { ...options, assistant, onError }) });
  } catch (/** @type {any} */ error) {
    if (error instanceof Refusal) return new Response(error.message, { status: error.status });
    if (error.code === "too_large") return new Response("The message is too large.", { status: 413 });
    onError(error);
    if (error.code === "bad_request") return new Response("The request is malformed.", { status: 400 });
    return new Response("The chat is not available. Try again.", { status: 503 });
  }
}

/** Returns the id of the answer once it is open, or `null`. @param {Backend} backend @param {Settings} settings */
async function begin(backend, settings) {
  const { user, assistant, answer, onError } = settings;
  const request = parse(settings.body);
  const { id: room, requestId, continues, message } = request;
  if (!user || user === assistant || !(await mayWrite(backend, room, user))) {
    throw new Refusal(403, "You may not write in this chat.");
  }
  const id = await digest(continues ? [continues] : [user, requestId]);
  const stored = await loadStored(backend, room, settings.messagesMax);
  if (stored.some((other) => other.from === assistant && other.id === id)) return id;

  const turns = turnsOf(stored, settings);
  if (continues && !answer) throw movedOn();
  const decisions = continues ? await decisionsOf(request, turns, user) : [];
  const { store, body, replaces } = continues ? {} : questionOf(request, turns, settings);
  if (store) {
    const ids = store === "edit" ? { id, target: message.id } : { id: message.id };
    const { duplicate } = await backend.send({ type: store, from: user, to: { room }, body, ...ids });
    // Either a repeat of this request has just stored it, or it is an edit of a question that is too old or replaced.
    const now = duplicate && turnsOf(await loadStored(backend, room, settings.messagesMax), settings);
    if (now && !now.some((turn) => turn.id === message.id)) throw movedOn();
  }
  if (!answer) return null;

  /** @type {Header} */
  const header = { type: "ringpost-answer", askedBy: user, requestId, run: crypto.randomUUID(), continues, replaces };
  const opening = { from: assistant, to: { room }, id, body: [header, ...decisions], timeout_s: settings.timeoutS };
  if ((await backend.send({ ...opening, open: true })).duplicate) {
    // The first one may have been an attempt of this very call, whose receipt was lost.
    const first = await loadOne(backend, room, opening);
    if (!first || headerOf(first)?.run !== header.run) return id;
  }

  /** @param {AbortSignal} abortSignal @returns {AsyncGenerator<object>} */
  const chunks = async function* (abortSignal) {
    try {
      const messages = await takeTurn(backend, room, id, settings);
      if (!messages) return yield { type: "abort" };
      yield* /** @type {AsyncIterable<object>} */ (await answer({ messages, abortSignal }));
    } catch (error) {
      if (abortSignal.aborted) return;
      onError(error);
      // The error's own text may have secrets. These are the AI SDK's words.
      yield { type: "error", errorText: "An error occurred." };
    }
  };
  const ended = backend.pipe((signal) => toParts(chunks(signal)), opening).then(async ({ ended }) => {
    if (ended === "too_large" || ended === "timed_out") onError(new Error(`a response in ${room} was cut off: ${ended}`));
    // The header of any other answer is needed: it hides turns, or records that an approval is used.
    if (ended === "cancelled" && !continues && !replaces) await deleteIfEmpty(backend, room, opening);
  }).catch(onError);
  settings.waitUntil?.(ended);
  return id;
}

/**
 * Stops the open answers before this one, and returns its prompt, or nothing if it is stopped or replaced already. It
 * reads the room again: of two answers that begin together, the later one is sure to see the other only now.
 * @param {Backend} backend @param {string} room @param {string} id @param {Settings} settings
 */
async function takeTurn(backend, room, id, settings) {
  const { assistant } = settings;
  const stored = await loadStored(backend, room, settings.messagesMax);
  const turns = turnsOf(stored, settings);
  const own = turns.find(({ header, last }) => header && last.id === id && last.state === "open");
  if (!own) return undefined;
  for (const { from, state, id: target } of stored.slice(0, stored.indexOf(own.last))) {
    if (from !== assistant || state !== "open") continue;
    await backend.send({ type: "cancel", from, to: { room }, target }).catch((error) => {
      if (error.code !== "closed" && error.code !== "not_found") throw error;
    });
  }
  const earlier = turns.slice(0, turns.indexOf(own));
  // The answer that has lost the race must not end the prompt: a model would go on with its text.
  while (earlier.at(-1)?.header && earlier.at(-1)?.last.state === "open") earlier.pop();
  return [...(await toPrompt(earlier, settings)), ...(own.header?.continues ? [await toMessage(own, true)] : [])];
}

/**
 * Deletes an answer that was stopped before its first word. A node cannot tell that it is empty, and would push it to
 * the other members in place of the question.
 * @param {Backend} backend @param {string} room @param {{from: string, id: string}} answer
 */
async function deleteIfEmpty(backend, room, { from, id }) {
  const body = (await loadOne(backend, room, { from, id }))?.body;
  if (!Array.isArray(body) || !body.every(({ type }) => PRELUDE.includes(type))) return;
  await backend.send({ type: "delete", from, to: { room }, target: id });
}

/** @param {Backend} backend @param {string} room @param {string} user */
async function mayWrite(backend, room, user) {
  // Members are sorted, so only those with this prefix are read. A stranger may name a room that has 100,000.
  const prefix = [...user].slice(0, -1).join("");
  let after = prefix || undefined;
  do {
    const { members, next } = await backend.getMembers(room, { after });
    const member = members.find((member) => member.user === user);
    if (member) return member.rights === "rw";
    after = next ?? undefined;
  } while (after?.startsWith(prefix));
  return false;
}

/** Returns 128 bits of a hash, in hex. @param {string[]} names */
async function digest(names) {
  const hash = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(JSON.stringify(names)));
  return Array.from(new Uint8Array(hash, 0, 16), (byte) => byte.toString(16).padStart(2, "0")).join("");
}
