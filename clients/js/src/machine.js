// The core of the client: a state machine that performs no I/O.
//
// Its inputs are application calls, connection events and timer ticks. All side effects go through
// the *host*, which also supplies time and randomness. shell.js implements the host with real
// sockets and timers, and tests substitute a fake.
//
// An *entry* is a message, or a change to one, in a stream.

import { createCatchUp } from "./catchup.js";
import { createConnections } from "./connections.js";
import { errorFromWire, outcomeUnknown, RingpostError } from "./errors.js";
import { Inbox } from "./inbox.js";
import { createPace } from "./pace.js";
import { hasReached, joinPositionOf, positionOf } from "./position.js";
import { Rooms } from "./rooms.js";
import { Seen } from "./seen.js";
import { createSubscriptions } from "./subscriptions.js";
import { keyOf } from "./watches.js";
import { byteLength, checkId, newId, roomOf, take, toJson, withoutType } from "./wire.js";

/** @typedef {import("./inbox.js").Item} Item */
/** @typedef {import("./link.js").Link} Link */
/**
 * A pending request.
 * - `number`: its position in creation order
 * - `kind`: the request type
 * - `room`: the room that it joins or leaves
 * - `rewinds`: the application specified the position to resume the room from
 * - `retryable`: it may be resent on another connection
 * - `keys`: the users or room whose presence it requests
 * - `subscribe`: whether it starts or ends a presence subscription
 * - `noEchoRoom`: the room that must not echo this message back to this client
 * - `appendsTo`: identifies the message that it appends to
 * - `blockedBy`: the error of an earlier append to the same message
 * - `sentOn`: the last connection it was sent on. Cleared if its only attempt was rejected due to
 *   overload
 * - `sentAt`: wall-clock time of the first attempt that may have been accepted
 * - `firstSentAt`: overrides `sentAt` for applications that do their own retries
 * - `isRetry`: an earlier attempt was sent, and its outcome is unknown
 * - `sequence`: its position in write order, used for pacing
 * - `overloadError`: the overload rejection after which it is waiting to be retried
 * @typedef {{
 *   id: string,
 *   text: string,
 *   bytes: number,
 *   retryable: boolean,
 *   number: number,
 *   sentOn?: Link,
 *   isRetry?: boolean,
 *   kind: string,
 *   room?: string,
 *   rewinds?: boolean,
 *   keys?: string[],
 *   subscribe?: boolean,
 *   noEchoRoom?: string,
 *   appendsTo?: string,
 *   blockedBy?: RingpostError,
 *   sequence?: number,
 *   sentAt?: number,
 *   overloadError?: RingpostError,
 *   firstSentAt?: number,
 *   resolve: (reply?: any) => void,
 *   reject: (error: RingpostError) => void,
 * }} Request
 */
/** @typedef {import("../index.d.ts").Position} Position */
/**
 * The state machine's interface to the outside world.
 * - `locate`: queries `/locate` for the URL to connect to
 * - `open`: opens a connection. `isConfigured` is set if the application configured this node, in
 *   which case it is trusted with the token
 * - `close`: ignores further events from a connection, and closes it either after flushing queued
 *   data or immediately
 * - `renewToken`: fetches a new token to replace one that is expiring
 * - `message`, `emit`, `end`: notify the application after the current step has finished
 * - `emitFrame`: likewise, for every frame received on the current connection
 * - `now`: the monotonic clock
 * - `date`: the wall clock, which keeps running while the device sleeps
 * @typedef {{
 *   locate: (link: Link, url: string, reason: "connect" | "rejected") => void,
 *   open: (link: Link, url: string, isConfigured: boolean) => void,
 *   write: (link: Link, text: string) => void,
 *   close: (link: Link, immediately?: boolean) => void,
 *   renewToken: () => void,
 *   message: (item: Item) => void,
 *   emit: (name: string, detail: any) => void,
 *   emitFrame?: (frame: any) => void,
 *   end: (error?: RingpostError) => void,
 *   now: () => number,
 *   date: () => number,
 *   random: () => number,
 * }} Host
 */
/**
 * `retry` is `false` if the caller does its own retries. The request is then written immediately or
 * not at all.
 * @typedef {Partial<Pick<Request,
 *   "id" | "retryable" | "room" | "rewinds" | "keys" | "subscribe" | "noEchoRoom"
 * >> & {retry?: boolean, firstSentAt?: number}} RequestOptions
 */
/** @typedef {ReturnType<typeof createMachine>} Machine */

/**
 * How long a call may wait to be sent. Its caller does not expect it to run much later. With a late
 * timer, this still keeps the documented limit of 30 s.
 */
const CALL_WAIT_MAX_MS = 25_000;
/** Prefix of anonymous user IDs, which change with every connection. */
const ANONYMOUS_PREFIX = "~anon-";
/** Request types that nodes store, and deduplicate by sender and ID. */
const STORED_TYPES = ["send", "edit", "delete", "append", "cancel", "react", "prefs"];
/** Frame types that make up a stream: messages and changes to them. */
const ENTRY_TYPES = ["message", "changed", "appended", "reacted"];
const REPLY_TYPES = ["receipt", "history", "result", "rooms", "members"];

/**
 * @param {import("./options.js").Settings} settings
 * @param {Host} host
 */
export function createMachine(settings, host) {
  const { bufferMax, outstandingMax, closeTimeoutMs } = settings;
  /**
   * Pending requests by ID, in creation order.
   * @type {Map<string, Request>}
   */
  const requests = new Map();
  let requestNumber = 0;
  /**
   * Pending requests not yet written to the current connection, in creation order.
   * @type {Request[]}
   */
  let queue = [];
  /**
   * The calls that have not been sent, oldest first, with their deadlines on both clocks.
   * @type {Map<Request, {now: number, date: number}>}
   */
  const unsentCalls = new Map();
  const pace = createPace(host);
  // After leaving a room, a member still receives its messages, including any that the join had yet
  // to replay.
  const rooms = new Rooms(
    (name, arrived) => catchUp.restart(name, arrived, true),
    (name) => host.emit("gap", { stream: `room:${name}` }),
  );
  const subscriptions = createSubscriptions(host, rooms);
  const { watches } = subscriptions;
  const catchUp = createCatchUp(host, rooms, deliver);
  const inbox = new Inbox(settings, host.now);
  /** @type {"running" | "closing" | "ended"} */
  let phase = "running";
  let closeDeadline = Infinity;
  /** The error for requests made after the client has closed. */
  let endError = new RingpostError("closed", "the client was closed");
  let connectionCount = 0;
  let duplicatesDropped = 0;
  let user = "";
  /** The token is about to expire, and the last attempt to renew it failed. */
  let needsToken = false;
  /**
   * Messages sent with `echo: false`. Nodes track this per connection, so a replay after a
   * reconnect includes them.
   */
  const noEcho = new Seen(settings.seenMax);
  /** The buffer filled up, so messages have been skipped on the current connection. */
  let isFull = false;

  const connections = createConnections(settings, host, {
    position: () => inbox.arrived,
    onWelcome,
    onFrame,
    onLinkLost,
    dependsOn: (link) => subscriptions.hasPending() || boundTo(link).length > 0,
    offline: subscriptions.offline,
    end,
  });
  const { current } = connections;

  const pendingRequests = () => [...requests.values()];

  /**
   * Handles a new current connection.
   * @param {any} welcome
   */
  function onWelcome(welcome) {
    const { node, session, recovered } = welcome;
    if (user && user !== welcome.user) {
      const error = new RingpostError("unauthorized", "reconnected as another user");
      // The position, pending ack and requests all belong to the previous user. Only an anonymous
      // client, which has no inbox, can continue.
      inbox.takeAck();
      if (!user.startsWith(ANONYMOUS_PREFIX)) return end(error);
      // Nodes deduplicate by sender, so a retry under the new user ID could create a duplicate.
      for (const { id, kind, sentOn, reject } of pendingRequests()) {
        if (sentOn && STORED_TYPES.includes(kind) && requests.delete(id)) {
          reject(outcomeUnknown(error, kind));
        }
      }
    }
    user = welcome.user;
    needsToken = false;
    connectionCount += 1;
    isFull = false;
    subscriptions.offline();
    // Anonymous users are never members.
    if (settings.catchUp && !user.startsWith(ANONYMOUS_PREFIX)) catchUp.onWelcome();
    host.emitFrame?.(welcome);
    host.emit("state", { state: "connected", node, session, recovered });
    const position = positionOf(welcome);
    if (position) inbox.advanceTo(position);
    if (recovered === false) host.emit("gap", { stream: "inbox" });
    pace.reset();
    restoreSession();
    // Resend every pending request, except at-most-once requests that were already sent.
    queue = pendingRequests().filter(({ retryable, sentOn }) => retryable || !sentOn);
    flushQueue();
    inbox.resendAck();
    ackIfDue();
  }

  /**
   * Dispatches a frame from a node. `isLate` is set if it arrived on the previous connection after
   * a move. Most late frames can be ignored, because the new connection redelivers stored messages
   * and replies to retried requests, in order.
   * @param {any} frame
   * @param {boolean} isLate
   */
  function onFrame(frame, isLate) {
    const { type, id, room } = frame;
    if (!isLate && type !== "welcome") host.emitFrame?.(frame);
    const waitMs = (type === "error" ? frame : frame.error)?.retry_after_ms;
    if (!isLate && waitMs >= 0) pace.pause(waitMs);
    if (ENTRY_TYPES.includes(type)) {
      onEntry(frame, isLate);
    } else if (REPLY_TYPES.includes(type)) {
      // Defer to the new connection for joins and leaves, and for requests that failed on the
      // previous connection but have been retried.
      const request = isLate && requests.get(id);
      if (!request || !(request.room !== undefined || (request.retryable && frame.error))) {
        onReply(frame);
      }
    } else if (type === "presence") {
      onPresence(frame);
    } else if (type === "delivered") {
      host.emit(type, withoutType(frame));
    } else if (type === "joined" || type === "left") {
      const joinedRoom = rooms.get(room);
      if (joinedRoom && !(isLate && joinedRoom.stage === "active")) {
        host.emit(type, withoutType(frame));
      }
    } else if (isLate || type === "welcome" || type === "pong") {
      return;
    } else if (type === "presence_change") {
      watches.update(keyOf(frame), frame.online ?? frame.count);
      watches.updateMember(frame.user, frame.online);
      host.emit(type, withoutType(frame));
    } else if (type === "read") {
      for (const read of frame.reads) host.emit(type, { room, ...read });
    } else if (["member", "room", "prefs"].includes(type)) {
      if (type === "member" && frame.user === user && settings.catchUp) {
        catchUp.onMembership(room, frame.start);
      }
      host.emit(type, withoutType(frame));
    } else if (type === "token_expiring") {
      host.emit(type, { inMs: frame.in_ms });
      host.renewToken();
    } else if (type !== "error") {
      host.emit("other", frame);
    } else if (room === undefined) {
      // The node may have ended a presence subscription.
      if (frame.presence) subscriptions.ended(watches, keyOf(frame.presence), frame.retry);
      if (frame.presence && frame.retry) subscriptions.renew([frame.presence.user]);
      host.emit(type, errorFromWire(frame));
    } else if (frame.code === "not_allowed" || frame.code === "unreachable") {
      // The node removed the client from the room.
      subscriptions.ended(rooms, room, frame.retry);
      host.emit("not_rejoined", { room, error: errorFromWire(frame) });
    } else {
      host.emit("gap", { stream: `room:${room}` });
    }
    flushQueue();
  }

  /**
   * Fails the requests whose reply could only arrive on the lost connection. Their outcome is
   * unknown.
   * @param {Link} link
   * @param {RingpostError} error
   */
  function onLinkLost(link, error) {
    for (const { id, kind, reject } of boundTo(link)) {
      requests.delete(id);
      reject(outcomeUnknown(error, kind));
    }
  }

  /**
   * Returns the requests whose reply can only arrive on this connection.
   * @param {Link} link
   */
  function boundTo(link) {
    return pendingRequests().filter(({ retryable, sentOn }) => !retryable && sentOn === link);
  }

  /**
   * Returns whether a pending request numbered higher than `after` leaves the room.
   * @param {number} after
   * @param {string} name
   */
  function hasLaterLeave(after, name) {
    return pendingRequests().some(
      ({ number, kind, room }) => number > after && kind === "leave" && room === name,
    );
  }

  /**
   * Returns whether retrying this request would undo a later one that has already been sent: a
   * `join` followed by a `leave`, a subscribe followed by an unsubscribe, or vice versa.
   * @param {Request} request
   */
  function isSuperseded({ number, kind, room, keys, subscribe }) {
    const isOpposite = (/** @type {Request} */ later) =>
      room !== undefined
        ? later.room === room && later.kind !== kind
        : later.subscribe === !subscribe && later.keys?.some((key) => keys?.includes(key));
    const changesState = room !== undefined || subscribe !== undefined;
    return (
      changesState &&
      pendingRequests().some((later) => later.number > number && later.sentOn && isOpposite(later))
    );
  }

  /**
   * Shuts down the client: sends the final ack, closes all connections and rejects pending
   * requests.
   * @param {RingpostError} [error]
   */
  function end(error) {
    if (phase === "ended") return;
    phase = "ended";
    endError = error ?? endError;
    ack();
    connections.shutDown();
    for (const { overloadError, sentOn, kind, reject } of pendingRequests()) {
      reject(overloadError ?? (sentOn ? outcomeUnknown(endError, kind) : endError));
    }
    requests.clear();
    unsentCalls.clear();
    host.emit("state", { state: "closed", error });
    host.emit("closed", { error });
    host.end(error);
  }

  /**
   * Handles a live message or change.
   * @param {any} frame
   * @param {boolean} isLate
   */
  function onEntry(frame, isLate) {
    const name = roomOf(frame);
    if (!positionOf(frame)) {
      // The previous connection may still deliver messages from a room that the client has left on
      // the new one.
      if (!isLate || name === undefined || rooms.has(name) || catchUp.memberOf(name)) {
        deliver(frame);
      }
    } else if (!isLate) {
      // A member can receive live entries before the receipt for its `join`. Skip them, because the
      // join redelivers them in order.
      const isEarly = (rooms.get(name ?? "")?.stage ?? "active") !== "active";
      if (!isEarly && !(name !== undefined && catchUp.intercept(name, frame))) deliver(frame);
    }
  }

  /**
   * Queues an entry for the application, unless it is a duplicate. Returns `false` if the buffer is
   * full or the client is closing.
   * @param {any} frame
   */
  function deliver(frame) {
    // Nothing is delivered after `close`. The node retains unacknowledged messages.
    if (phase !== "running") return false;
    // Once a message is skipped, skip all later ones. Stored messages are redelivered on the next
    // connection.
    isFull ||= inbox.size >= bufferMax;
    if (isFull) return false;
    const { type, stream, from, id } = frame;
    const name = roomOf(frame) ?? "";
    const room = rooms.get(name);
    const position = positionOf(frame);
    // Accept messages from unknown rooms, since a node may have added the client to one, unless a
    // `leave` is pending.
    if (name && !room && !catchUp.memberOf(name) && hasLaterLeave(0, name)) return true;
    let isNew;
    if (type === "message") {
      // A transient message can arrive on both connections of a redirect, and its room's state may
      // be dropped in between.
      const isUnseen = room && position ? room.seen.add(from, id) : inbox.isNew(frame);
      isNew = isUnseen && !noEcho.has(name, from, id);
    } else {
      // Changes have no ID, so deduplicate them by position. Delivering a `changed` at the current
      // position twice is harmless.
      const arrived = stream === "inbox" ? inbox.arrived : room?.arrived;
      isNew =
        !hasReached(arrived, frame) || (type === "changed" && arrived?.offset === frame.offset);
    }
    const item = isNew ? inbox.add(withoutType(frame), type) : undefined;
    if (position) {
      if (room) rooms.onReceived(room, position, isNew);
      if (stream === "inbox") inbox.advanceTo(position, true);
      catchUp.arrived(name, position);
    }
    if (item) host.message(item);
    else duplicatesDropped += 1;
    return true;
  }

  /** @param {any} frame */
  function onReply(frame) {
    const { id, status, error, recovered } = frame;
    if (subscriptions.onReceipt(frame) || catchUp.onReply(frame)) return;
    const request = requests.get(id);
    // The request is unknown or already settled.
    if (!request) return;
    pace.onReply(request.sequence ?? 0);
    const { kind, room = "", rewinds, number, isRetry, resolve } = request;
    const position = positionOf(frame);
    if (status === "failed" || error || (kind === "join" && !position)) {
      const failure = errorFromWire(error);
      // An earlier attempt may have been accepted although its receipt was lost.
      failure.definite &&= !isRetry;
      if (failure.retryAfterMs !== undefined && request.retryable && !isSuperseded(request)) {
        return requeue(request, failure);
      }
      // The failed join may have removed the client from a room that it was already in.
      if (kind === "join" && failure.retry) subscriptions.ended(rooms, room, true);
      return fail(request, failure);
    }
    requests.delete(id);
    if (kind === "leave") {
      // Entries that were in flight during the leave may have created catch-up state. Clear it.
      if (!catchUp.memberOf(room)) catchUp.onMembership(room);
      return resolve();
    }
    if (kind !== "join" || !position) return resolve(withoutType(frame));
    if (!hasLaterLeave(number, room)) {
      // A join without `since` replays nothing, so a member keeps its position and continues
      // catching up from there.
      const member = !rewinds && !rooms.has(room) && catchUp.memberOf(room);
      if (member) member.cursor ??= member.start;
      const resumeFrom = (member && member.cursor) || joinPositionOf(frame);
      rooms.join(room, resumeFrom, settings.seenMax, rewinds);
      if (rewinds) {
        inbox.dropStream(`room:${room}`);
        catchUp.restart(room, position);
      }
    }
    resolve({ ...position, recovered });
  }

  /**
   * Requeues a request that was rejected due to overload, preserving its original order.
   * @param {Request} request
   * @param {RingpostError} error
   */
  function requeue(request, error) {
    request.overloadError = error;
    if (!request.isRetry) request.sentOn = undefined;
    queue.push(request);
    queue.sort((a, b) => a.number - b.number);
  }

  /**
   * Rejects a request. After a failed append, a node rejects later appends to the same message, but
   * only within that session. Block them here so that they are not sent on another connection,
   * where they would leave a hole in the text.
   * @param {Request} request
   * @param {RingpostError} error
   */
  function fail({ id, number, appendsTo, reject }, error) {
    requests.delete(id);
    for (const later of pendingRequests()) {
      if (appendsTo && later.appendsTo === appendsTo && later.number > number) {
        later.blockedBy = error;
      }
    }
    reject(error);
  }

  /** @param {any} frame */
  function onPresence(frame) {
    const request = take(requests, frame.id);
    if (request) pace.onReply(request.sequence ?? 0);
    subscriptions.onPresence(frame, request?.subscribe ? request.keys : undefined);
    // The reply to an earlier request may have restored a subscription that this request ends.
    unwatch(request ?? {});
    if (request?.subscribe === false) subscriptions.renew(Object.keys(frame.online ?? {}));
    const { id, ...page } = withoutType(frame);
    request?.resolve(page.online ?? page);
  }

  /** @param {{keys?: string[], subscribe?: boolean}} request */
  function unwatch({ keys, subscribe }) {
    if (subscribe === false) keys?.forEach((key) => watches.delete(key));
  }

  /** Fails the calls that have waited too long to be sent, even if the device was asleep. */
  function expireCalls() {
    for (const [request, { now, date }] of unsentCalls) {
      if (now > host.now() && date > host.date()) return;
      unsentCalls.delete(request);
      queue = queue.filter((other) => other !== request);
      fail(request, new RingpostError("broken", "the call could not be sent", { retry: true }));
    }
  }

  /** Writes queued requests as fast as overload pacing allows. */
  function flushQueue() {
    // The timer may be late.
    expireCalls();
    while (queue.length && current() && pace.canWrite()) {
      const request = /** @type {Request} */ (queue.shift());
      // Skip requests that were settled by a receipt on the previous connection.
      if (requests.get(request.id) === request) write(request);
    }
  }

  /**
   * Writes a request to the current connection, if there is one.
   * @param {Request} request
   */
  function write(request) {
    const link = current();
    if (!link) return;
    const { id, kind, text, bytes, sentOn, blockedBy } = request;
    // The call could cross the node's Close frame. The next `welcome` queues it again.
    if (kind === "call" && link.isEnding) return;
    unsentCalls.delete(request);
    if (blockedBy || bytes > link.bytesMax) {
      const failure = errorFromWire(
        blockedBy ?? { code: "too_large", message: `${bytes} bytes exceed ${link.bytesMax}` },
      );
      failure.definite = !sentOn;
      return fail(request, failure);
    }
    if (!sentOn) request.sentAt = host.date();
    const ageMs = host.date() - (request.firstSentAt ?? request.sentAt ?? 0);
    // Nodes deduplicate a message for as long as they store it, but would apply a change again once
    // the dedupe window has passed.
    if (kind !== "send" && STORED_TYPES.includes(kind) && ageMs >= link.dedupeMs) {
      return fail(request, errorFromWire({ message: "possibly applied, and too old to retry" }));
    }
    if (request.noEchoRoom) noEcho.add(request.noEchoRoom, user, id);
    request.isRetry = !!sentOn;
    request.sentOn = link;
    // A call's reply waits for the backend, so it must not hold up the requests behind it.
    if (kind !== "call") request.sequence = pace.onWrite();
    request.overloadError = undefined;
    connections.write(text, { type: kind, id, bytes });
  }

  /**
   * Sends a frame that is not tracked in `requests`. There must be a current connection.
   * @param {any} message
   */
  function sendUntracked(message) {
    connections.write(toJson(message), message);
  }

  /**
   * Requests whatever the current connection is missing: rooms, subscriptions and a fresh token.
   */
  function restoreSession() {
    const link = current();
    if (!link || phase !== "running") return;
    if (needsToken) host.renewToken();
    needsToken = false;
    subscriptions.restore(link.bytesMax, sendUntracked);
  }

  /** Sends the pending ack, even if it is not due yet. */
  function ack() {
    const position = current() && inbox.takeAck();
    if (position) sendUntracked({ type: "ack", stream: "inbox", ...position });
  }

  function ackIfDue() {
    if (inbox.ackAt <= host.now()) ack();
  }

  /** Returns whether `close` was called and all requests have settled. */
  const isDone = () => phase === "closing" && !requests.size;

  /**
   * Returns when catch-up is due. It is suspended until the next connection if the buffer is full,
   * because every page would be skipped.
   */
  const catchUpAt = () => (isFull ? Infinity : catchUp.dueAt());

  /** Reconnects to fetch skipped messages once the buffer is half empty. */
  function reconnectIfDrained() {
    if (isFull && inbox.size * 2 <= bufferMax) connections.reconnect();
  }

  return {
    connections,

    /** Returns the user from the last `welcome`. */
    user: () => user || undefined,
    /** Returns the inbox position of the last consumed message. */
    position: () => inbox.consumed,
    /** @param {string} room */
    roomPosition: (room) => rooms.get(room)?.consumed,
    stats: () => ({
      reconnects: Math.max(connectionCount - 1, 0),
      redirects: connections.redirects(),
      duplicatesDropped,
    }),

    /** Returns when `tick` must next be called. */
    deadline() {
      if (phase === "ended") return Infinity;
      if (isDone()) return host.now();
      const restoreAt =
        phase === "running" ? Math.min(subscriptions.retryAt(), catchUpAt()) : Infinity;
      const connectedDeadline = current()
        ? Math.min(inbox.ackAt, pace.pausedUntil() || restoreAt)
        : Infinity;
      const [call] = unsentCalls.values();
      const callDeadline = call?.now ?? Infinity;
      return Math.min(connectedDeadline, closeDeadline, callDeadline, connections.deadline());
    },

    /** Runs all timers that are due. */
    tick() {
      if (phase === "ended") return;
      if (closeDeadline <= host.now()) return end();
      expireCalls();
      // A connection attempt in progress may have prevented this when the buffer drained.
      reconnectIfDrained();
      connections.tick();
      if (pace.pausedUntil() <= host.now()) {
        // As on a new connection, rejoin rooms before sending the application's requests.
        if (pace.pausedUntil() || subscriptions.retryAt() <= host.now()) restoreSession();
        pace.resume();
        flushQueue();
        if (current() && phase === "running" && catchUpAt() <= host.now()) {
          catchUp.sendDue(sendUntracked);
        }
      }
      ackIfDue();
      if (isDone()) end();
    },

    /**
     * Sends a request, or queues it until there is a connection to a node that is not overloaded.
     * @param {{type: string, [field: string]: any}} message the request, without its ID
     * @param {RequestOptions} [options]
     * @returns {Promise<any>} the reply
     * @throws {RingpostError} if the request is rejected locally
     */
    request({ type, ...fields }, { id = newId(), retry = true, retryable = retry, ...rest } = {}) {
      const { size } = requests;
      if (phase !== "running") throw endError;
      checkId(id);
      if (requests.has(id)) throw new RingpostError("id_in_use", "this id has a pending request");
      if (size >= outstandingMax) {
        throw new RingpostError("queue_full", `${size} requests are pending`, { retry: true });
      }
      if (!retry && !current()) throw new RingpostError("broken", "no connection", { retry: true });
      if (!retry && (queue.length || !pace.canWrite())) {
        const retryAfterMs = Math.max(Math.ceil(pace.pausedUntil() - host.now()), 0);
        throw new RingpostError("rate_limited", "the node is overloaded", {
          retry: true,
          retryAfterMs,
        });
      }
      const text = toJson({ type, id, ...fields });
      return new Promise((resolve, reject) => {
        const bytes = byteLength(text);
        const appendsTo = type === "append" ? toJson([fields.to, fields.target]) : undefined;
        const request = {
          ...rest,
          appendsTo,
          id,
          text,
          bytes,
          retryable,
          number: ++requestNumber,
          kind: type,
          resolve,
          reject,
        };
        requests.set(id, request);
        if (type === "call") {
          const [now, date] = [host.now(), host.date()].map((time) => time + CALL_WAIT_MAX_MS);
          unsentCalls.set(request, { now, date });
        }
        // Bypass the queue, because the session ends if its new token is delayed too long.
        if (type === "auth") return write(request);
        queue.push(request);
        flushQueue();
      });
    },

    /**
     * Sends a new token.
     * @param {string} token
     */
    auth(token) {
      return this.request({ type: "auth", token }, { retryable: false });
    },

    /** Schedules another attempt to renew the token. */
    renewLater() {
      needsToken = true;
      subscriptions.retryLater();
    },

    /**
     * Joins a room, resuming from `since` or from the last received position.
     * @param {string} room
     * @param {Position} [since]
     */
    join(room, since) {
      const from = since ?? rooms.get(room)?.arrived;
      return this.request(
        { type: "join", room, since: from },
        { room, rewinds: since !== undefined },
      );
    },

    /**
     * Leaves a room. Drops its buffered messages unless the user is a member.
     * @param {string} room
     */
    leave(room) {
      const reply = this.request({ type: "leave", room }, { room });
      rooms.delete(room);
      if (!catchUp.memberOf(room)) inbox.dropStream(`room:${room}`);
      return reply;
    },

    /**
     * Requests presence. If given, `subscribe` also starts or ends a subscription.
     * @param {{users?: string[], room?: string, members?: boolean, after?: string}} target
     * @param {boolean} [subscribe]
     */
    presence({ users, room, members, after }, subscribe) {
      const keys =
        room === undefined ? users?.map((user) => keyOf({ user })) : [keyOf({ room, members })];
      const reply = this.request(
        { type: "presence", users, room, members, after, subscribe },
        { keys, subscribe },
      );
      unwatch({ keys, subscribe });
      return reply;
    },

    /**
     * Acknowledges everything up to this position.
     * @param {Position} position
     */
    ack: (position) => inbox.ack(position),

    /**
     * Records that the application has consumed a message.
     * @param {Item} item
     */
    onConsumed(item) {
      if (item.done) return;
      inbox.done(item);
      const room = rooms.get(roomOf(item.message) ?? "");
      const position = positionOf(item.message);
      if (room && position) rooms.onConsumed(room, position);
      reconnectIfDrained();
    },

    /** Closes the client once all requests have settled, or after `closeTimeoutMs`. */
    close() {
      if (phase !== "running") return;
      phase = "closing";
      closeDeadline = host.now() + closeTimeoutMs;
    },
  };
}
