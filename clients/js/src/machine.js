// The client as a state machine without a clock and without sockets.
//
// Its inputs are the program's calls, the events of connections, and the passing of time. Its actions go through the
// *host*, which also provides the time and random numbers.

import { createCatchUp } from "./catchup.js";
import { createConnections } from "./connections.js";
import { outcomeUnknown, refusal, RingpostError } from "./errors.js";
import { Inbox } from "./inbox.js";
import { createPace } from "./pace.js";
import { beginningOf, isReached, positionOf } from "./position.js";
import { Rooms } from "./rooms.js";
import { Seen } from "./seen.js";
import { createSubscriptions } from "./subscriptions.js";
import { keyOf } from "./watches.js";
import { byteLength, newId, roomOf, take, textOf, untyped } from "./wire.js";

/** @typedef {import("./inbox.js").Item} Item */
/** @typedef {import("./link.js").Link} Link */
/**
 * A request without a reply.
 * - `kind`, `room`: its type, and the room that the reply changes
 * - `rewinds`: the program gave the position from which the room resumes
 * - `repeatable`: may be sent again on another connection
 * - `keys`: the users or the room whose presence it asks for
 * - `subscribe`: whether it starts or ends a presence subscription
 * - `unechoedIn`: the room from which this message must not come back to this client
 * - `appendsTo`: names the message to which it appends
 * - `blockedBy`: the error of an earlier append to that message
 * - `written`: the last connection on which it was sent, unless that was its only attempt and was refused for overload
 * - `writtenAt`: the `date` of the first attempt that may have been accepted
 * - `firstSentAt`: the same for the attempts of a program that retries by itself
 * - `repeated`: it was sent before, and the outcome of that attempt is unknown
 * - `sequence`: its number among the written requests
 * - `refused`: the refusal for overload after which it waits for its repeat
 * @typedef {{
 *   id: string, text: string, bytes: number, repeatable: boolean, number: number, written?: Link, repeated?: boolean,
 *   kind: string, room?: string, rewinds?: boolean, keys?: string[], subscribe?: boolean, unechoedIn?: string,
 *   appendsTo?: string, blockedBy?: RingpostError, sequence?: number, writtenAt?: number, refused?: RingpostError,
 *   firstSentAt?: number, resolve: (reply?: any) => void, reject: (error: RingpostError) => void,
 * }} Request
 */
/** @typedef {import("../index.d.ts").Position} Position */
/**
 * The actions of the machine.
 * - `locate`: asks `/locate` for the URL to connect to
 * - `open`: connects; `given` if the program configured this node, which may then see the token
 * - `close`: ignores the connection from now on, and closes it after the queued data, or at once
 * - `renewToken`: gets a new token, because the current one expires
 * - `message`, `tell`, `end`: inform the program once the machine has finished its step
 * - `heard`: likewise, with everything that the current connection brings
 * - `now`, `date`: the monotonic clock, and the wall clock, which also runs while the device sleeps
 * @typedef {{
 *   locate: (link: Link, url: string, reason: "connect" | "refused") => void,
 *   open: (link: Link, url: string, given: boolean) => void,
 *   write: (link: Link, text: string) => void,
 *   close: (link: Link, atOnce?: boolean) => void,
 *   renewToken: () => void,
 *   message: (item: Item) => void,
 *   tell: (name: string, detail: any) => void,
 *   heard?: (said: any) => void,
 *   end: (error?: RingpostError) => void,
 *   now: () => number,
 *   date: () => number,
 *   random: () => number,
 * }} Host
 */
/**
 * - `retry`: `false` if the caller retries. The request is then written immediately or never.
 * @typedef {Partial<Pick<Request, "id" | "repeatable" | "room" | "rewinds" | "keys" | "subscribe" | "unechoedIn">>
 *   & {retry?: boolean, firstSentAt?: number}} RequestOptions
 */
/** @typedef {ReturnType<typeof createMachine>} Machine */

const ID_BYTES_MAX = 64;
/** Begins the id of an anonymous client, which is new on each connection. */
const ANONYMOUS_PREFIX = "~anon-";
/** The requests that nodes store, and deduplicate by their sender and id. */
const STORED = ["send", "edit", "delete", "append", "cancel", "react", "prefs"];
/** What a stream consists of: messages and their changes. */
const ENTRIES = ["message", "changed", "appended", "reacted"];
const REPLIES = ["receipt", "history", "result", "rooms", "members"];

/** @param {import("./options.js").Settings} settings @param {Host} host */
export function createMachine(settings, host) {
  const { bufferMax, outstandingMax, closeTimeoutMs } = settings;
  /** Pending requests by id, in the order of their creation. @type {Map<string, Request>} */
  const requests = new Map();
  let requestNumber = 0;
  /** The pending requests that the current connection has yet to get, in their order. @type {Request[]} */
  let held = [];
  const pace = createPace(host);
  // A member goes on getting the messages, also those that the replay of a join was to bring.
  const rooms = new Rooms((name, arrived) => catchUp.restart(name, arrived, true), (name) => host.tell("gap", { stream: `room:${name}` }));
  const subscriptions = createSubscriptions(host, rooms);
  const { watches } = subscriptions;
  const catchUp = createCatchUp(host, rooms, deliver);
  const inbox = new Inbox(settings, host.now);
  /** @type {"running" | "closing" | "ended"} */
  let phase = "running";
  let closeBy = Infinity;
  /** The error for requests after the end. */
  let why = new RingpostError("closed", "the client was closed");
  let welcomes = 0;
  let repeatsDropped = 0;
  let user = "";
  /** The current token expires, and the last attempt to get a new one has failed. */
  let needsToken = false;
  /** Messages sent with `echo: false`. A node forgets them with the connection, and the next one replays them. */
  const unechoed = new Seen(settings.seenMax);
  /** Messages were skipped on the current connection, because too many wait for the program. */
  let isFull = false;

  const connections = createConnections(settings, host, {
    position: () => inbox.arrived,
    welcomed,
    said,
    lost,
    dependsOn: (link) => subscriptions.isAsking() || onlyOn(link).length > 0,
    offline: subscriptions.offline,
    end,
  });
  const { current } = connections;

  const unanswered = () => [...requests.values()];

  /** Handles a new current connection. @param {any} welcome */
  function welcomed(welcome) {
    const { node, recovered } = welcome;
    if (user && user !== welcome.user) {
      const error = new RingpostError("unauthorized", "another user");
      // The position, the ack and the requests are those of the previous user. An anonymous client has no inbox.
      inbox.takeAck();
      if (!user.startsWith(ANONYMOUS_PREFIX)) return end(error);
      // Nodes recognise a repeat by its sender.
      for (const { id, kind, written, reject } of unanswered()) {
        if (written && STORED.includes(kind) && requests.delete(id)) reject(outcomeUnknown(error, kind));
      }
    }
    user = welcome.user;
    needsToken = false;
    welcomes += 1;
    isFull = false;
    subscriptions.offline();
    // Anonymous users are never members.
    if (settings.catchUp && !user.startsWith(ANONYMOUS_PREFIX)) catchUp.welcomed();
    host.heard?.(welcome);
    host.tell("state", { state: "connected", node, recovered });
    const position = positionOf(welcome);
    if (position) inbox.adopt(position);
    if (recovered === false) host.tell("gap", { stream: "inbox" });
    pace.reset();
    askAgain();
    // Repeat everything except requests that may be sent only once.
    held = unanswered().filter(({ repeatable, written }) => repeatable || !written);
    writeHeld();
    inbox.repeatAck();
    ackDue();
  }

  /**
   * Handles a message from a node. `late` means that it came on the old connection after a move. The new connection
   * brings stored messages and repeated requests again, in order.
   * @param {any} said @param {boolean} late
   */
  function said(said, late) {
    const { type, id, room } = said;
    if (!late && type !== "welcome") host.heard?.(said);
    const waitMs = (type === "error" ? said : said.error)?.retry_after_ms;
    if (!late && waitMs >= 0) pace.pause(waitMs);
    if (ENTRIES.includes(type)) entry(said, late);
    else if (REPLIES.includes(type)) {
      // The new connection decides about rooms, and about requests that failed on the old one but were repeated.
      const request = late && requests.get(id);
      if (!request || !(request.room !== undefined || (request.repeatable && said.error))) receipt(said);
    } else if (type === "presence") presence(said);
    else if (type === "delivered") host.tell(type, untyped(said));
    else if (type === "joined" || type === "left") {
      const known = rooms.get(room);
      if (known && !(late && known.stage === "in")) host.tell(type, untyped(said));
    } else if (late || type === "welcome" || type === "pong") return;
    else if (type === "presence_change") {
      watches.learn(keyOf(said), said.online ?? said.count);
      watches.learnOfMember(said.user, said.online);
      host.tell(type, untyped(said));
    } else if (["member", "read", "room", "prefs"].includes(type)) {
      if (type === "member" && said.user === user && settings.catchUp) catchUp.member(room, said.start);
      host.tell(type, untyped(said));
    } else if (type === "token_expiring") {
      host.tell(type, { inMs: said.in_ms });
      host.renewToken();
    } else if (type !== "error") host.tell("other", said);
    else if (room === undefined) {
      // The node has ended a subscription.
      if (said.presence) subscriptions.ended(watches, keyOf(said.presence), said.retry);
      if (said.presence && said.retry) subscriptions.renew([said.presence.user]);
      host.tell(type, refusal(said));
    } else if (said.code === "not_allowed" || said.code === "unreachable") {
      // The node has removed the client from the room.
      subscriptions.ended(rooms, room, said.retry);
      host.tell("not_rejoined", { room, error: refusal(said) });
    } else host.tell("gap", { stream: `room:${room}` });
    writeHeld();
  }

  /**
   * Rejects requests that only the lost connection could answer. Their outcome is unknown.
   * @param {Link} link @param {RingpostError} error
   */
  function lost(link, error) {
    for (const { id, kind, reject } of onlyOn(link)) {
      requests.delete(id);
      reject(outcomeUnknown(error, kind));
    }
  }

  /** Returns the requests that can be answered only on this connection. @param {Link} link */
  function onlyOn(link) {
    return unanswered().filter(({ repeatable, written }) => !repeatable && written === link);
  }

  /** Returns whether a later request leaves this room. @param {number} after @param {string} left */
  function leavesAfter(after, left) {
    return unanswered().some(({ number, kind, room }) => number > after && kind === "leave" && room === left);
  }

  /**
   * Returns whether a later request has been written that a repeat of this one would undo: a `leave` after a `join`, the
   * end of a subscription after its start, or the other way round.
   * @param {Request} request
   */
  function isOvertaken({ number, kind, room, keys, subscribe }) {
    const isOpposite = (/** @type {Request} */ later) =>
      room !== undefined
        ? later.room === room && later.kind !== kind
        : later.subscribe === !subscribe && later.keys?.some((key) => keys?.includes(key));
    const changesState = room !== undefined || subscribe !== undefined;
    return changesState && unanswered().some((later) => later.number > number && later.written && isOpposite(later));
  }

  /**
   * Ends the client: sends the last ack, closes all connections and settles all requests.
   * @param {RingpostError} [error]
   */
  function end(error) {
    if (phase === "ended") return;
    phase = "ended";
    why = error ?? why;
    ack();
    connections.shutDown();
    for (const { refused, written, kind, reject } of unanswered()) reject(refused ?? (written ? outcomeUnknown(why, kind) : why));
    requests.clear();
    host.tell("state", { state: "closed", error });
    host.tell("closed", { error });
    host.end(error);
  }

  /** Handles a message or a change from a connection. @param {any} said @param {boolean} late */
  function entry(said, late) {
    const name = roomOf(said);
    if (!positionOf(said)) {
      // The old connection may still bring messages of a room that the client has left on the new one.
      if (!late || name === undefined || rooms.has(name) || catchUp.memberOf(name)) deliver(said);
    } else if (!late) {
      // A member gets live entries before the receipt of its `join`. They come again in their order.
      const isEarly = (rooms.get(name ?? "")?.stage ?? "in") !== "in";
      if (!isEarly && !(name !== undefined && catchUp.holds(name, said))) deliver(said);
    }
  }

  /**
   * Queues a message or a change for the program, unless it is a repeat. Returns `false` if the program takes no more.
   * @param {any} said
   */
  function deliver(said) {
    // After `close` the program takes no more messages. The node keeps those without an ack.
    if (phase !== "running") return false;
    // Skipped messages that are stored come again on the next connection.
    isFull ||= inbox.size >= bufferMax;
    if (isFull) return false;
    const { type, stream, from, id } = said;
    const name = roomOf(said) ?? "";
    const room = rooms.get(name);
    const position = positionOf(said);
    // Accept messages of unknown rooms, because a node may have added the client, but not while it leaves the room.
    if (name && !room && !catchUp.memberOf(name) && leavesAfter(0, name)) return true;
    let isNew;
    if (type === "message") isNew = (room ? room.seen.add(from, id) : inbox.isNew(said)) && !unechoed.has(name, from, id);
    else {
      // A change has no id. A `changed` at the very position does no harm twice.
      const arrived = stream === "inbox" ? inbox.arrived : room?.arrived;
      isNew = !isReached(arrived, said) || (type === "changed" && arrived?.offset === said.offset);
    }
    const item = isNew ? inbox.add(untyped(said), type) : undefined;
    if (position) {
      if (room) rooms.arrive(room, position, isNew);
      if (stream === "inbox") inbox.adopt(position, true);
      catchUp.arrived(name, position);
    }
    if (item) host.message(item);
    else repeatsDropped += 1;
    return true;
  }

  /** @param {any} said */
  function receipt(said) {
    const { id, status, error, recovered } = said;
    if (subscriptions.receipt(said) || catchUp.reply(said)) return;
    const request = requests.get(id);
    // The request is unknown or already has its reply.
    if (!request) return;
    pace.answered(request.sequence ?? 0);
    const { kind, room = "", rewinds, number, repeated, resolve } = request;
    const position = positionOf(said);
    if (status === "failed" || error || (kind === "join" && !position)) {
      const failure = refusal(error);
      // An earlier attempt may have been accepted although its receipt was lost.
      failure.definite &&= !repeated;
      if (failure.retryAfterMs !== undefined && request.repeatable && !isOvertaken(request)) return hold(request, failure);
      // The client may have lost a room that it was in.
      if (kind === "join" && failure.retry) subscriptions.ended(rooms, room, true);
      return fail(request, failure);
    }
    requests.delete(id);
    if (kind === "leave") {
      // Entries that were on their way have left a position.
      if (!catchUp.memberOf(room)) catchUp.member(room);
      return resolve();
    }
    if (kind !== "join" || !position) return resolve(untyped(said));
    if (!leavesAfter(number, room)) {
      // A plain join replays nothing, so a member stays at its position and goes on catching up from there.
      const member = !rewinds && !rooms.has(room) && catchUp.memberOf(room);
      rooms.join(room, (member && (member.at ??= member.start)) || beginningOf(said), settings.seenMax, rewinds);
      if (rewinds) {
        inbox.forget(`room:${room}`);
        catchUp.restart(room, position);
      }
    }
    resolve({ ...position, recovered });
  }

  /**
   * Keeps a request that was refused for overload, to repeat it in its place among the others.
   * @param {Request} request @param {RingpostError} error
   */
  function hold(request, error) {
    request.refused = error;
    if (!request.repeated) request.written = undefined;
    held.push(request);
    held.sort((one, other) => one.number - other.number);
  }

  /**
   * Rejects a request. A node refuses the appends behind a failed one, but only in the same session. So these are not
   * sent on another connection, where they would leave a hole in the text.
   * @param {Request} request @param {RingpostError} error
   */
  function fail({ id, number, appendsTo, reject }, error) {
    requests.delete(id);
    for (const later of unanswered()) if (appendsTo && later.appendsTo === appendsTo && later.number > number) later.blockedBy = error;
    reject(error);
  }

  /** @param {any} said */
  function presence(said) {
    const request = take(requests, said.id);
    if (request) pace.answered(request.sequence ?? 0);
    subscriptions.presence(said, request?.subscribe ? request.keys : undefined);
    // The reply to an earlier request may have restored a subscription that this request ends.
    unwatch(request ?? {});
    if (request?.subscribe === false) subscriptions.renew(Object.keys(said.online ?? {}));
    const { id, ...page } = untyped(said);
    request?.resolve(page.online ?? page);
  }

  /** @param {{keys?: string[], subscribe?: boolean}} request */
  function unwatch({ keys, subscribe }) {
    if (subscribe === false) keys?.forEach((key) => watches.delete(key));
  }

  /** Sends the requests that wait, as far as the node's load allows. */
  function writeHeld() {
    while (held.length && current() && pace.mayWrite()) {
      const request = /** @type {Request} */ (held.shift());
      // The previous connection may have brought its receipt.
      if (requests.get(request.id) === request) write(request);
    }
  }

  /** Sends a request if there is a current connection. @param {Request} request */
  function write(request) {
    const link = current();
    if (!link) return;
    const { id, kind, text, bytes, written, blockedBy } = request;
    if (blockedBy || bytes > link.bytesMax) {
      const failure = refusal(blockedBy ?? { code: "too_large", message: `${bytes} bytes exceed ${link.bytesMax}` });
      failure.definite = !written;
      return fail(request, failure);
    }
    if (!written) request.writtenAt = host.date();
    const ageMs = host.date() - (request.firstSentAt ?? request.writtenAt ?? 0);
    // Nodes recognise a message as long as they have it, but would carry out an old change again.
    if (kind !== "send" && STORED.includes(kind) && ageMs >= link.dedupeMs) {
      return fail(request, refusal({ message: "perhaps carried out, and too old to repeat" }));
    }
    if (request.unechoedIn) unechoed.add(request.unechoedIn, user, id);
    request.repeated = !!written;
    request.written = link;
    request.sequence = pace.wrote();
    request.refused = undefined;
    connections.write(text, { type: kind, id, bytes });
  }

  /** Sends a message of the client's own on the current connection, which must exist. @param {any} message */
  function post(message) {
    connections.write(textOf(message), message);
  }

  /** Requests what the current connection lacks: rooms, subscriptions, a new token. */
  function askAgain() {
    const link = current();
    if (!link || phase !== "running") return;
    if (needsToken) host.renewToken();
    needsToken = false;
    subscriptions.ask(link.bytesMax, post);
  }

  /** Sends the next ack, even if it is not due. */
  function ack() {
    const position = current() && inbox.takeAck();
    if (position) post({ type: "ack", stream: "inbox", ...position });
  }

  function ackDue() {
    if (inbox.ackAt <= host.now()) ack();
  }

  /** The program has closed the client, and no request is pending. */
  const isDone = () => phase === "closing" && !requests.size;

  /** Returns when to catch up. With a full buffer every page would be skipped, until the next connection. */
  const catchUpAt = () => (isFull ? Infinity : catchUp.dueAt());

  /** Reconnects to get skipped messages, once half of the buffer is free. */
  function renewIfRoom() {
    if (isFull && inbox.size * 2 <= bufferMax) connections.renew();
  }

  return {
    connections,

    /** The user of the last `welcome`. */
    user: () => user || undefined,
    /** The position of the last message that the program has taken. */
    handed: () => inbox.handed,
    /** @param {string} room */
    roomHanded: (room) => rooms.get(room)?.handed,
    stats: () => ({ reconnects: Math.max(welcomes - 1, 0), redirects: connections.redirects(), repeatsDropped }),

    /** Returns when `tick` has to be called next. */
    deadline() {
      if (phase === "ended") return Infinity;
      if (isDone()) return host.now();
      const again = phase === "running" ? Math.min(subscriptions.retryAt(), catchUpAt()) : Infinity;
      const connected = current() ? Math.min(inbox.ackAt, pace.pausedUntil() || again) : Infinity;
      return Math.min(connected, closeBy, connections.deadline());
    },

    /** Does everything that is due. */
    tick() {
      if (phase === "ended") return;
      if (closeBy <= host.now()) return end();
      // A trial may have prevented this when the program took the messages.
      renewIfRoom();
      connections.tick();
      if (pace.pausedUntil() <= host.now()) {
        // As on a new connection, the rooms go ahead of the program's requests.
        if (pace.pausedUntil() || subscriptions.retryAt() <= host.now()) askAgain();
        pace.resume();
        writeHeld();
        if (current() && phase === "running" && catchUpAt() <= host.now()) catchUp.ask(post);
      }
      ackDue();
      if (isDone()) end();
    },

    /**
     * Sends a request, or queues it until there is a connection to a node that is not overloaded.
     * @param {{type: string, [field: string]: any}} message without its id
     * @param {RequestOptions} [options]
     * @returns {Promise<any>} the reply
     * @throws {RingpostError} the request was refused at once
     */
    request({ type, ...fields }, { id = newId(), retry = true, repeatable = retry, ...rest } = {}) {
      const { size } = requests;
      if (phase !== "running") throw why;
      if (typeof id !== "string" || !id || byteLength(id) > ID_BYTES_MAX) {
        throw new RingpostError("bad_request", "an id is a string of 1 to 64 bytes");
      }
      if (requests.has(id)) throw new RingpostError("id_in_use", "this id has a pending request");
      if (size >= outstandingMax) {
        throw new RingpostError("queue_full", `${size} requests wait for a reply`, { retry: true });
      }
      if (!retry && !current()) throw new RingpostError("broken", "no connection", { retry: true });
      if (!retry && (held.length || !pace.mayWrite())) {
        const retryAfterMs = Math.max(Math.ceil(pace.pausedUntil() - host.now()), 0);
        throw new RingpostError("rate_limited", "the node is overloaded", { retry: true, retryAfterMs });
      }
      const text = textOf({ type, id, ...fields });
      return new Promise((resolve, reject) => {
        const bytes = byteLength(text);
        const appendsTo = type === "append" ? textOf([fields.to, fields.target]) : undefined;
        const request = { ...rest, appendsTo, id, text, bytes, repeatable, number: ++requestNumber, kind: type, resolve, reject };
        requests.set(id, request);
        // The session would end if its new token waited for too long.
        if (type === "auth") return write(request);
        held.push(request);
        writeHeld();
      });
    },

    /** Sends a new token. @param {string} token */
    auth(token) {
      return this.request({ type: "auth", token }, { repeatable: false });
    },

    /** Schedules another attempt to get a new token. */
    renewLater() {
      needsToken = true;
      subscriptions.retryLater();
    },

    /** Joins a room, or resumes it. @param {string} room @param {Position} [since] */
    join(room, since) {
      const from = since ?? rooms.get(room)?.arrived;
      return this.request({ type: "join", room, since: from }, { room, rewinds: since !== undefined });
    },

    /** Leaves a room, and drops its waiting messages. @param {string} room */
    leave(room) {
      const reply = this.request({ type: "leave", room }, { room });
      rooms.delete(room);
      if (!catchUp.memberOf(room)) inbox.forget(`room:${room}`);
      return reply;
    },

    /**
     * Asks for presence. `subscribe` starts or ends a subscription to changes.
     * @param {{users?: string[], room?: string, members?: boolean, after?: string}} of
     * @param {boolean} [subscribe]
     */
    presence({ users, room, members, after }, subscribe) {
      const keys = room === undefined ? users?.map((user) => keyOf({ user })) : [keyOf({ room, members })];
      const reply = this.request({ type: "presence", users, room, members, after, subscribe }, { keys, subscribe });
      unwatch({ keys, subscribe });
      return reply;
    },

    /** Acks everything up to this position. @param {Position} position */
    ack: (position) => inbox.ack(position),

    /** Records that the program has taken a message. @param {Item} item */
    taken(item) {
      if (item.done) return;
      inbox.done(item);
      const room = rooms.get(roomOf(item.message) ?? "");
      const position = positionOf(item.message);
      if (room && position) rooms.hand(room, position);
      renewIfRoom();
    },

    /** Ends the client once all requests have their replies, or after `closeTimeoutMs`. */
    close() {
      if (phase !== "running") return;
      phase = "closing";
      closeBy = host.now() + closeTimeoutMs;
    },
  };
}
