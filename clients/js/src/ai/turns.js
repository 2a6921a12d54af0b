// Builds a chat from the messages of a room. Pages and backends share this code, so users see what
// the model sees. docs/reference/ai-sdk.md specifies the storage format.
//
// Each turn names its parent, so the turns form a tree. The chat is the branch that ends in the
// newest turn. A turn can leave behind only turns of the same user. Otherwise it follows them.

import { createUIMessageStream, readUIMessageStream } from "ai";

import { ChunkReader, isShown } from "./chunks.js";
import { withDecisions } from "./tools.js";

/** @import { UIMessage, UIMessageChunk } from "ai" */
/** @import { Origin } from "../../ai-backend.d.ts" */
/**
 * @typedef {{
 *   from: string, id: string, ts: number, body?: any, state?: string | null,
 *   epoch?: string, offset?: number,
 * }} Stored
 */
/**
 * The first part of a response.
 * @typedef {object} Header
 * @property {"ringpost-answer"} type
 * @property {string} askedBy
 * @property {string} [request] the room ID of the user's message that caused the response
 * @property {string} [run] identifies the call of `relay` that writes the response
 * @property {string} [parent] the ID of the preceding `UIMessage`
 * @property {string | null} [base] the ID of the turn to follow if the room lacks `parent`
 * @property {string | null} [regenerates] replaces `parent` if the request named only the message to
 *   regenerate; `null` means the last one
 * @property {string} [continues] the ID of the `UIMessage` that the response extends
 * @property {string[]} [replaces] the keys of the turns that it hides; written only by 0.3
 */
/**
 * One `UIMessage`.
 * @typedef {object} Turn
 * @property {string} id
 * @property {"user" | "assistant"} role
 * @property {string} owner the user who wrote or requested it
 * @property {string | null | undefined} parentId as its sender declared it, if at all
 * @property {Turn | undefined} parent
 * @property {{stored: Stored, decisions?: any[]}[]} segments one, plus one for each continuation
 * @property {Stored} last
 * @property {Header | undefined} header that of `last`, if it is a response
 */

export const ASSISTANT = "assistant";

/** Kept outside the messages, which must equal what the app would have without Ringpost. */
export const origins = /** @type {WeakMap<object, Origin>} */ (new WeakMap());

/** @type {typeof import("../../ai-backend.d.ts").originOf} */
export const originOf = (message) => origins.get(message);

/**
 * @param {Stored} message
 * @returns {Header | undefined}
 */
export const headerOf = ({ body }) => (body?.[0]?.type === "ringpost-answer" ? body[0] : undefined);

/**
 * Returns the IDs in a response's `start` chunks. As in the AI SDK, the last one names the message.
 * @param {Stored} response
 * @returns {string[]}
 */
export const messageIdsOf = ({ body }) =>
  body.flatMap((/** @type {any} */ part) => (part.type === "start" && part.messageId) || []);

/** @param {{from: string, id: string}} message */
export const keyOf = ({ from, id }) => `${encodeURIComponent(from)}/${id}`;

/**
 * Returns the current branch of a room, and the newest version of every turn by ID.
 * @param {readonly Stored[]} messages oldest first
 * @param {string} assistant the only sender whose messages have the role `assistant`
 */
export function treeOf(messages, assistant) {
  const tree = new Tree();
  /** @type {Map<string, Stored>} */
  const earlier = new Map();
  for (const stored of messages) {
    if (stored.offset === undefined) continue;
    earlier.set(keyOf(stored), stored);
    const role = stored.from === assistant ? "assistant" : "user";
    const header = role === "assistant" ? headerOf(stored) : undefined;
    if (header?.replaces) tree.hide(header.replaces);
    if (header?.continues) {
      const request = earlier.get(keyOf({ from: header.askedBy, id: header.request ?? "" }));
      const decisions = request?.body?.decisions;
      tree.extend(header, stored, Array.isArray(decisions) ? decisions : []);
    } else if (header) {
      const id = messageIdsOf(stored).at(-1);
      const parentId = header.parent ?? tree.promptOf(header.regenerates)?.id;
      const names = { id: id ?? keyOf(stored), parentId, owner: header.askedBy };
      tree.add({ ...names, role, header }, stored, header.base);
    } else if (partsOf(stored.body).length) {
      const { id, parent } = stored.body;
      const hasId = typeof id === "string" && id !== "";
      const parentId = hasId && (parent === null || typeof parent === "string") ? parent : undefined;
      const names = { id: hasId ? id : keyOf(stored), parentId, owner: stored.from };
      tree.add({ ...names, role, header: undefined }, stored, stored.body.base);
    }
  }
  return tree;
}

class Tree {
  /** @type {Turn[]} */
  path = [];
  /** @type {Map<string, Turn>} */
  turns = new Map();

  /**
   * @param {Pick<Turn, "id" | "role" | "owner" | "parentId" | "header">} fields
   * @param {Stored} stored
   * @param {unknown} base
   */
  add(fields, stored, base) {
    /** @type {Turn} */
    const turn = { ...fields, parent: undefined, segments: [{ stored }], last: stored };
    const known = this.turns.get(turn.id);
    if (known && (known.owner !== turn.owner || known.role !== turn.role)) {
      // Regenerating stores the prompt again, even if someone else wrote it.
      const content = (/** @type {Turn} */ { last }) => JSON.stringify(partsOf(last.body));
      if (!turn.header && content(known) === content(turn)) return;
      turn.id = keyOf({ from: turn.owner, id: turn.id });
      if (this.turns.get(turn.id)?.owner !== turn.owner && this.turns.has(turn.id)) {
        turn.id = `${keyOf(stored)}/${stored.offset}`;
      }
    }

    // An edit from a page that has not loaded the whole chat may lack its parent.
    if (turn.parentId === null) turn.parentId = this.turns.get(turn.id)?.parent?.id ?? null;
    const branch = this.#branchFor(turn, base);
    const earlier = this.turns.has(turn.id) && branch.findLast(({ id }) => id === turn.id);
    if (earlier) {
      Object.assign(earlier, { ...turn, parent: earlier.parent, parentId: earlier.parentId });
      this.turns.set(turn.id, earlier);
    } else {
      turn.parent = branch.at(-1);
      branch.push(turn);
      this.turns.set(turn.id, turn);
    }
    this.path = branch;
  }

  /**
   * Adds a continuation to a response. It is ignored if that response is not loaded, or if another
   * user has requested it.
   * @param {Header} header
   * @param {Stored} stored
   * @param {any[]} decisions
   */
  extend(header, stored, decisions) {
    // Version 0.3 named the previous segment instead.
    const turn =
      this.turns.get(header.continues ?? "") ??
      this.path.findLast((turn) => turn.header && turn.last.id === header.continues);
    if (!turn?.header || turn.owner !== header.askedBy) return;
    Object.assign(turn, { header, last: stored });
    turn.segments.push({ stored, decisions });
    if (this.path.lastIndexOf(turn) < 0) this.path = this.#checkOut(turn, header.askedBy);
  }

  /**
   * Returns the parent of a regenerated response: the named message if it is a prompt, and
   * otherwise the one before it.
   * @param {Header["regenerates"]} id
   */
  promptOf(id) {
    const turn = id === null ? this.path.at(-1) : this.turns.get(id ?? "");
    return turn?.role === "assistant" ? turn.parent : turn;
  }

  /**
   * Ends the branch before the first of these turns.
   * @param {string[]} keys
   */
  hide(keys) {
    const index = this.path.findIndex(({ segments }) => keys.includes(keyOf(segments[0].stored)));
    if (index >= 0) this.path = this.path.slice(0, index);
  }

  /**
   * Returns the branch that a new turn follows.
   * @param {Turn} turn
   * @param {unknown} base
   */
  #branchFor({ parentId, owner }, base) {
    if (parentId === undefined) return this.path;
    if (parentId === null) return this.#checkOut(undefined, owner);
    const find = (/** @type {string} */ id) => {
      const renamed = this.turns.get(keyOf({ from: owner, id }));
      return renamed?.owner === owner ? renamed : this.turns.get(id);
    };
    const parent = find(parentId);
    if (parent) return this.#checkOut(parent, owner);
    // Only the app has the parent, or it is not loaded. It may still have a child here.
    const sibling = [...this.turns.values()].find((turn) => turn.parentId === parentId);
    const tip = sibling ? sibling.parent : typeof base === "string" ? find(base) : undefined;
    return sibling || tip || base === null ? this.#checkOut(tip, owner) : this.path;
  }

  /**
   * Returns the branch that ends in `tip`, unless it lacks another user's turn.
   * @param {Turn | undefined} tip
   * @param {string} user
   */
  #checkOut(tip, user) {
    if (tip === this.path.at(-1)) return this.path;
    /** @type {Set<Turn>} */
    const branch = new Set();
    for (let turn = tip; turn; turn = turn.parent) branch.add(turn);
    const isAllowed = this.path.every((turn) => branch.has(turn) || turn.owner === user);
    return isAllowed ? [...branch].reverse() : this.path;
  }
}

/**
 * Returns the parts that a person may write: text, files and data.
 * @param {any} body
 * @returns {UIMessage["parts"]}
 */
export function partsOf(body) {
  const parts = typeof body === "string" && body ? [{ type: "text", text: body }] : body?.parts;
  return (Array.isArray(parts) ? parts : []).filter((part) => {
    const { type, text, url, mediaType, filename = "" } = part ?? {};
    if (type === "text") return typeof text === "string";
    if (type !== "file") return typeof type === "string" && type.startsWith("data-");
    return typeof mediaType === "string" && typeof filename === "string" && isFileUrl(url);
  });
}

/**
 * Other members' pages turn these into links, so schemes such as `javascript:` must not pass.
 * @param {unknown} url
 */
const isFileUrl = (url) =>
  typeof url === "string" &&
  URL.canParse(url, "https://host") &&
  /^(https?|data):$/.test(new URL(url, "https://host").protocol);

/**
 * @param {Turn} turn
 * @returns {Origin}
 */
export function originOfTurn({ segments, last, header }) {
  const chunks = header && last.state !== "open" ? new ChunkReader().read(last.body) : [];
  const error = chunks.find((chunk) => chunk.type === "error");
  const isAborted = chunks.some(({ type }) => type === "abort");
  const state = error ? "failed" : isAborted ? "cancelled" : last.state;
  return {
    from: last.from,
    id: last.id,
    ts: segments[0].stored.ts,
    ...(state && { state: /** @type {Origin["state"]} */ (state) }),
    ...(error && { errorText: error.errorText }),
    ...(header && { askedBy: header.askedBy }),
  };
}

/**
 * Returns whether a response has finished or failed without leaving a message in `useChat`.
 * @param {Turn} turn
 */
export const isVoid = ({ header, segments, last }) =>
  Boolean(header && segments.length === 1 && !last.state && !last.body.slice(1).some(isShown));

/**
 * Converts a turn, and records its origin.
 * @param {Turn} turn
 * @returns {Promise<UIMessage>}
 */
export async function toMessage(turn) {
  const { id, role, last, header, segments } = turn;
  /** @type {UIMessage} */
  let message = { id, role, parts: header ? [] : partsOf(last.body) };
  if (!header && typeof last.body.extra === "object") message = { ...last.body.extra, ...message };
  if (!header && last.body.metadata !== undefined) message.metadata = last.body.metadata;
  for (const { stored, decisions = [] } of header ? segments : []) {
    message = await replay(withDecisions(message, decisions), new ChunkReader().read(stored.body));
  }
  origins.set(message, originOfTurn(turn));
  return message;
}

/**
 * Applies chunks to a message as the AI SDK does, up to the first one that ends the response.
 * @param {UIMessage} before
 * @param {UIMessageChunk[]} chunks
 */
async function replay(before, chunks) {
  let message = before;
  const error = chunks.findIndex(({ type }) => type === "error");
  const valid = error < 0 ? chunks : chunks.slice(0, error);
  // `useChat` does not show a step until it has content, unless the message has none at all.
  const shown = valid.findLastIndex(isShown);
  const isOnlyNamed = valid[shown]?.type === "start" && valid.findIndex(isShown) === shown;
  const isEmpty = !before.parts.length && isOnlyNamed;
  /** @param {{writer: import("ai").UIMessageStreamWriter}} options */
  const execute = ({ writer }) => {
    for (const chunk of isEmpty ? valid : valid.slice(0, shown + 1)) {
      writer.write(chunk.type === "start" ? { ...chunk, messageId: before.id } : chunk);
    }
  };
  const originalMessages = [before];
  try {
    const stream = createUIMessageStream({
      execute,
      originalMessages,
      onFinish: ({ responseMessage }) => void (message = responseMessage),
    });
    await stream.pipeTo(new WritableStream());
  } catch {
    // Only this function keeps what precedes an invalid chunk. It is not the default because it
    // copies all tool outputs for each chunk, which can block the process for seconds.
    const stream = createUIMessageStream({ execute, originalMessages });
    for await (const copy of readUIMessageStream({ message: structuredClone(before), stream })) {
      message = copy;
    }
  }
  return { ...message };
}
