// Turns the messages of a room into UIMessages. Pages and backends both use this, so users see what the model sees.

import { createUIMessageStream, readUIMessageStream } from "ai";

import { ChunkReader } from "./chunks.js";
import { settled } from "./tools.js";

/** @import { UIMessage } from "ai" */
/** @import { Origin } from "../../ai-backend.d.ts" */
/** @typedef {{from: string, id: string, ts: number, body?: any, state?: string | null, offset?: number}} Stored */
/**
 * The first part of an answer.
 * - `requestId`: the page's request. `run`: the call of `respond` that writes the answer
 * - `continues`: the id of the answer that goes on here
 * - `replaces`: the keys of the turns that it hides
 * @typedef {{
 *   type: "ringpost-answer", askedBy: string, requestId: string, run: string, continues?: string, replaces?: string[],
 * }} Header
 */
/**
 * The stored messages that make one UIMessage: one, or an answer with its continuations.
 * @typedef {{
 *   key: string, id: string, role: "user" | "assistant", stored: Stored[], last: Stored, header?: Header,
 * }} Turn
 */

export const ASSISTANT = "assistant";
/** After any other reason the AI SDK does not run the backend's tools, and they would look like those of the page. */
const ORDERLY_FINISHES = [undefined, "stop", "tool-calls"];

/** @type {typeof import("../../ai-backend.d.ts").originOf} */
export const originOf = ({ metadata }) => /** @type {any} */ (metadata)?.ringpost;

/** @param {Stored} message @returns {Header | undefined} */
export const headerOf = ({ body }) => (body?.[0]?.type === "ringpost-answer" ? body[0] : undefined);

/**
 * Groups messages into turns. Only the sender, which nodes vouch for, decides the role. It leaves out deleted and
 * replaced messages, unknown bodies, and continuations whose beginning is missing.
 * @param {readonly Stored[]} messages @param {{assistant: string, user?: string}} names
 */
export function turnsOf(messages, { assistant, user }) {
  /** @type {Map<string, Turn>} */
  const turns = new Map();
  /** @type {Map<string, Turn>} */
  const answers = new Map();
  for (const message of messages) {
    const role = message.from === assistant ? "assistant" : "user";
    const header = role === "assistant" ? headerOf(message) : undefined;
    if (message.offset === undefined || !(header || partsOf(message.body).length)) continue;
    for (const key of header?.replaces ?? []) turns.delete(key);
    const key = `${encodeURIComponent(message.from)}/${message.id}`;
    // A question keeps the id that `useChat` has given it. Another member may have chosen the same.
    const id = message.from === user && !message.id.includes("/") ? message.id : key;
    if (!header?.continues) turns.set(key, { key, id, role, stored: [], last: message });
    const turn = header?.continues ? answers.get(header.continues) : turns.get(key);
    if (!turn) continue;
    Object.assign(turn, { stored: [...turn.stored, message], last: message, header });
    if (header) answers.set(message.id, turn);
  }
  return [...turns.values()];
}

/** Returns the parts that a person may write: text, files, data. @param {any} body @returns {UIMessage["parts"]} */
export function partsOf(body) {
  const parts = typeof body === "string" ? [{ type: "text", text: body }] : body?.parts;
  return (Array.isArray(parts) ? parts : []).flatMap(/** @returns {any[]} */ (part) => {
    const { type, text, url, mediaType, filename, data } = part ?? {};
    if (type === "text" && typeof text === "string" && text) return [{ type, text }];
    if (type === "file" && typeof mediaType === "string" && isFileUrl(url)) {
      return [{ type, url, mediaType, ...(typeof filename === "string" && { filename }) }];
    }
    return typeof type === "string" && type.startsWith("data-") ? [{ type, data }] : [];
  });
}

/** Other members' pages make links of these, so `javascript:` must not pass. @param {unknown} url */
const isFileUrl = (url) => typeof url === "string" && /^(https?|data):/.test(url) && URL.canParse(url);

/** @param {Turn} turn @returns {Origin} */
export function originOfTurn({ stored, last, header }) {
  const chunks = header && last.state !== "open" ? new ChunkReader().read(last.body) : [];
  const error = chunks.find((chunk) => chunk.type === "error");
  const state = error ? "failed" : chunks.some(({ type }) => type === "abort") ? "cancelled" : last.state;
  return {
    from: last.from,
    id: last.id,
    ts: stored[0].ts,
    ...(state && { state: /** @type {Origin["state"]} */ (state) }),
    ...(error && { errorText: error.errorText }),
    ...(header && { askedBy: header.askedBy }),
  };
}

/** @param {Turn} turn @param {boolean} isLast only the last turn can go on @returns {Promise<UIMessage>} */
export async function toMessage(turn, isLast) {
  const { id, role, last, header } = turn;
  const ringpost = originOfTurn(turn);
  if (!header) return { id, role, parts: partsOf(last.body), metadata: { ...fieldsOf(last.body.metadata), ringpost } };

  const message = await replay(turn);
  const reason = chunksOf(turn).filter((chunk) => chunk.type === "finish").at(-1)?.finishReason;
  const isComplete = !ringpost.state && ORDERLY_FINISHES.includes(reason);
  const canGoOn = ringpost.state === "open" || (isComplete && isLast);
  const parts = canGoOn ? message.parts : message.parts.flatMap((part) => settled(part, isComplete));
  return { id, role, parts, metadata: { ...fieldsOf(message.metadata), ringpost } };
}

/** To spread a string or a list would make a field of each character or item. @param {unknown} metadata */
const fieldsOf = (metadata) => (typeof metadata === "object" && !Array.isArray(metadata) ? metadata : {});

/** @param {Turn} turn */
const chunksOf = ({ stored }) => stored.flatMap(({ body }) => new ChunkReader().read(body));

/** Returns what the AI SDK makes of an answer's chunks, up to the first that it refuses. @param {Turn} turn */
export async function replay(turn) {
  /** @type {UIMessage} */
  let message = { id: turn.id, role: turn.role, parts: [] };
  /** @param {{writer: import("ai").UIMessageStreamWriter}} options */
  const execute = ({ writer }) => chunksOf(turn).forEach((chunk) => writer.write(chunk));
  try {
    const stream = createUIMessageStream({ execute, onEnd: ({ responseMessage }) => void (message = responseMessage) });
    await stream.pipeTo(new WritableStream());
  } catch {
    // Only this function keeps what came before an error. It copies all tool outputs for each chunk, which can block
    // the process for seconds.
    for await (const copy of readUIMessageStream({ stream: createUIMessageStream({ execute }) })) message = copy;
  }
  return message;
}
