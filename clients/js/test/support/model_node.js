// A model of a cluster's conversations, as seen by a single session of one user. Live frames and
// replies are queued separately, so either can overtake the other.

import { hash } from "node:crypto";

/** Returns a seeded xorshift32 generator of numbers in [0, 1). */
export function seededRandom(seed) {
  let state = Math.imul(seed, 0x9e3779b1) | 1;
  return () => {
    for (const shift of [13, -17, 5]) state ^= shift > 0 ? state << shift : state >>> -shift;
    return (state >>> 0) / 2 ** 32;
  };
}

const tagOf = ({ start, ...room }) =>
  hash("sha256", JSON.stringify(room, (key, value) => (key === "epoch" ? undefined : value)), "buffer").readUIntBE(0, 6);

/** Returns the `changed` field of a comparison. */
function compare(rooms, sums) {
  const tags = rooms.map(({ room, tag }) => [room, tag]);
  const inBucket = (bucket) => tags.filter(([, tag]) => tag % sums.length === bucket);
  const sumOf = (bucket) => inBucket(bucket).reduce((sum, [, tag]) => (sum + tag) % 2 ** 48, 0);
  const buckets = [...sums.keys()].filter((bucket) => sumOf(bucket) !== sums[bucket]);
  return { buckets, tags: buckets.flatMap(inBucket) };
}

const at = ({ epoch, offset }) => ({ epoch, offset });

/** Converts a message from the node into the form that `user`'s live lists display. */
export function shown({ reactions, ...message }, user) {
  const own = Object.entries(reactions ?? {}).map(([name, reaction]) => [name, { ...reaction, mine: reaction.users.includes(user) }]);
  return reactions ? { ...message, reactions: Object.fromEntries(own) } : message;
}

/** A conversation's state on its owner node. */
export class Room {
  epoch = "e0";
  offset = 0;
  /**
   * Stored messages. Each entry has `now` (the message as clients currently see it), `changedAt`
   * (the position of its last change) and `unreadAt` (the offset at which it became unread).
   */
  stored = [];
  /** Member state by user: `permissions`, `read`, `data`, `prefs` and the offset `hiddenUpTo`. */
  members = new Map();
  /** Frames not yet delivered to the session. */
  live = [];
  /** The session receives live frames after this position. */
  start;
  /** Every body that each message has ever had, by message ID. */
  bodies = new Map();
  data = {};
  /** The connected users. The session is notified of changes only while `isWatched` is set. */
  online = new Set();
  isWatched = false;
  /**
   * Set when a client may be unable to tell at which offset an open message was closed: either an
   * edit closed it, or a reaction was added and removed again.
   */
  isAmbiguous = false;
  /** Set when the frames do not reveal whether a message advanced its sender's read position. */
  hidesMove = false;
  /** The epochs from which a client can resume. */
  #epochs = new Set(["0", "e0"]);
  #clock;

  constructor(name, user, clock) {
    Object.assign(this, { name, user, stream: `room:${name}` });
    this.#clock = clock;
  }

  #next() {
    // Offsets are not contiguous.
    this.offset += 1 + (this.#clock() % 2);
    return at(this);
  }

  #emit(frame) {
    if (this.members.has(this.user)) this.live.push(frame);
  }

  #emitMember(user) {
    this.#emit({ type: "member", room: this.name, user, member: true, ...(user === this.user && { start: this.start }) });
  }

  /** Starts a new session. */
  connect() {
    Object.assign(this, { live: [], start: at(this), isWatched: false });
  }

  #isVisible = ({ now }) => now.offset > (this.members.get(this.user)?.hiddenUpTo ?? Infinity);

  /** Returns the messages that the user may see. */
  visible() {
    return this.stored.filter(this.#isVisible).map(({ now }) => now);
  }

  add(user, hideHistory = false) {
    if (this.members.has(user)) return;
    const read = this.#next();
    this.members.set(user, { permissions: "rw", read, data: {}, prefs: { alerts: "all", data: {} }, addedAt: this.#clock(), hiddenUpTo: hideHistory ? read.offset : 0 });
    if (user === this.user) this.start = read;
    this.#emitMember(user);
  }

  /** Switches a member between read-only and read-write. Only that user is notified. */
  togglePermissions(user) {
    const member = this.members.get(user);
    if (!member) return;
    member.permissions = member.permissions === "r" ? "rw" : "r";
    this.#next();
    this.#emitMember(user);
  }

  changeData() {
    this.data = { title: this.#clock() };
    this.#next();
    this.#emit({ type: "room", room: this.name, data: this.data });
  }

  changeMemberData(user) {
    if (!this.members.has(user)) return;
    this.members.get(user).data = { name: this.#clock() };
    this.#next();
    this.#emitMember(user);
  }

  changePrefs(alerts) {
    const prefs = { alerts, data: { draft: this.#clock() } };
    Object.assign(this.members.get(this.user) ?? {}, { prefs });
    this.#next();
    this.#emit({ type: "prefs", room: this.name, ...prefs });
  }

  /** Connects or disconnects a user. */
  toggle(user) {
    if (!this.online.delete(user)) this.online.add(user);
    if (this.isWatched) this.#emit({ type: "presence_change", room: this.name, user, online: this.online.has(user) });
  }

  remove(user) {
    if (!this.members.has(user)) return;
    this.#emit({ type: "member", room: this.name, user, member: false });
    this.members.delete(user);
    this.#next();
  }

  send(from, { open, silent, mentions, id, body } = {}) {
    const ts = this.#clock();
    const now = { stream: this.stream, ...this.#next(), id: id ?? `m${ts}`, from, body: body ?? `${ts}`, ts };
    Object.assign(now, open && { state: "open" }, silent && { silent }, mentions && { mentions });
    this.stored.push({ now, unreadAt: open ? undefined : now.offset });
    this.bodies.set(now.id, new Set([now.body]));
    if (this.members.has(from) && !silent && !this.#unread(from).length) this.members.get(from).read = at(now);
    this.#emit({ type: "message", ...now });
  }

  /** Toggles a user's reaction. */
  react(message, from, name) {
    const { reactions = {}, ...rest } = message.now;
    if (rest.state === "deleted") return;
    const before = Object.hasOwn(reactions, name) ? reactions[name].users : [];
    const on = !before.includes(from);
    const users = on ? [...before, from] : before.filter((user) => user !== from);
    const all = Object.entries({ ...reactions, [name]: { count: users.length, users } }).filter(([, { count }]) => count);
    message.now = all.length ? { ...rest, reactions: Object.fromEntries(all) } : rest;
    message.changedAt = this.#next();
    message.hadReaction = true;
    const reacted = { type: "reacted", stream: this.stream, ...at(this), author: rest.from, target: rest.id, from, name, on, count: users.length };
    if (this.#isVisible(message)) this.#emit(reacted);
  }

  /**
   * @param {"append" | "finish" | "cancelled" | "edited" | "deleted"} kind
   * @param {string[]} [mentions] the new mentions, for an edit
   */
  change(message, kind, mentions) {
    const { state, ...before } = message.now;
    const isAppend = kind === "append" || kind === "finish";
    if (state === "deleted" || (state !== "open" && (isAppend || kind === "cancelled"))) return;
    const text = ` ${this.#clock()}`;
    const body = { append: before.body + text, finish: before.body + text, cancelled: before.body, edited: text, deleted: null }[kind];
    message.now = { ...before, body, ...(kind === "finish" ? {} : { state: isAppend ? "open" : kind }) };
    if (kind === "edited" && mentions) message.now.mentions = mentions;
    if (kind === "deleted" || !message.now.mentions?.length) delete message.now.mentions;
    if (kind === "deleted") delete message.now.reactions;
    message.changedAt = this.#next();
    if (kind !== "append") message.unreadAt ??= this.offset;
    if (kind === "edited" && state === "open") this.isAmbiguous = true;
    this.bodies.get(before.id).add(body);
    this.hidesMove ||= !this.#isVisible(message);
    if (!this.#isVisible(message)) return;
    const appended = { type: "appended", stream: this.stream, ...at(this), from: before.from, target: before.id, text };
    this.#emit(kind === "append" ? appended : this.#changed(message));
  }

  #changed({ now, changedAt }) {
    return { type: "changed", stream: this.stream, ...changedAt, message: now };
  }

  read(user, position) {
    const member = this.members.get(user);
    if (!member || !this.#epochs.has(position.epoch) || position.offset <= member.read.offset) return;
    member.read = at(position);
    // The session may see this read before it receives the user's later message.
    this.hidesMove ||= this.stored.some(({ now }) => now.from === user && now.offset > position.offset);
    this.#next();
    this.#emit({ type: "read", room: this.name, reads: [{ user, ...member.read }] });
  }

  /** Returns the messages and changes after `offset`, as delivered during catch-up. */
  #since(offset) {
    const visible = this.stored.filter(this.#isVisible);
    const messages = visible.filter(({ now }) => now.offset > offset).map(({ now }) => ({ type: "message", ...now }));
    const changes = visible.filter(({ changedAt }) => changedAt?.offset > offset).map((message) => this.#changed(message));
    return [...messages, ...changes].sort((one, other) => one.offset - other.offset);
  }

  /**
   * Replaces the queued messages and changes with their current state, as a node does for a slow
   * consumer.
   */
  coalesce() {
    const [first] = this.live.filter(({ stream }) => stream);
    if (!first || this.live.some(({ type, stream, epoch }) => ["member", "error", "receipt"].includes(type) || (stream && epoch !== this.epoch))) return;
    this.live = [...this.live.filter(({ stream }) => !stream), ...this.#since(first.offset - 1)];
    this.isAmbiguous ||= this.stored.some(({ hadReaction, now, unreadAt }) => hadReaction && !now.reactions && unreadAt >= first.offset && unreadAt > now.offset);
  }

  /**
   * Handles `join`. If it has a position, the receipt and replay are queued behind the pending live
   * frames instead of being returned.
   */
  join({ id, rooms, since = rooms?.[0].since }) {
    const outcome = { ...at(since ?? this), ...(since && { recovered: true }) };
    const receipt = { type: "receipt", id, status: "joined", ...(rooms ? { rooms: [{ room: this.name, ...outcome }] } : outcome) };
    if (!since) return receipt;
    this.live.push(receipt, ...this.#since(since.offset));
  }

  /** Simulates a failover by starting a new epoch. */
  failOver() {
    this.epoch = `e${this.#clock()}`;
    this.#epochs.add(this.epoch);
  }

  /** Drops the queued messages and changes, and notifies the session. */
  dropLive() {
    this.live = this.live.filter(({ stream }) => !stream);
    this.#emit({ type: "error", code: "unknown", room: this.name, retry: true });
  }

  #unread(user) {
    const { read, hiddenUpTo } = this.members.get(user);
    const countsAsUnread = ({ from, offset, state, silent }) => from !== user && !silent && offset > hiddenUpTo && state !== "deleted";
    return this.stored.filter(({ now, unreadAt }) => unreadAt > read.offset && countsAsUnread(now));
  }

  /** Returns this room's entry in the user's room list. */
  summary() {
    const { permissions, read, prefs, addedAt } = this.members.get(this.user);
    const unread = this.#unread(this.user);
    const mentions = unread.filter(({ now }) => now.mentions?.includes(this.user)).length;
    const last = this.visible().findLast(({ silent }) => !silent);
    return { room: this.name, permissions, unread: unread.length, mentions, read, data: this.data, prefs, added_ts: addedAt, ...(last && { last }) };
  }

  memberList() {
    return [...this.members].map(([user, { permissions, read, data }]) => ({ user, permissions, read, data })).sort((one, other) => one.user.localeCompare(other.user));
  }

  /** Handles `history`, returning at most `pageMax` entries. */
  history({ since, changes, before, around, limit }, pageMax) {
    const size = Math.min(limit, pageMax);
    const page = { type: "history", ...at(this), top: at(this) };
    const isKnown = this.#epochs.has((since ?? before ?? this).epoch);
    if (since) {
      const all = this.#since(isKnown ? since.offset : 0).filter(({ type }) => changes || type === "message");
      const [messages, more] = [all.slice(0, size), all.length > size];
      return { ...page, ...(more && at(messages.at(-1))), messages, more, recovered: isKnown };
    }
    if (around) {
      const all = this.visible().map((message) => ({ type: "message", ...message }));
      const index = all.findIndex(({ from, id }) => from === around.from && id === around.id);
      const end = Math.min(index + 1 + (size >> 1), all.length);
      const start = Math.max(end - size, 0);
      return index < 0 ? undefined : { ...page, messages: all.slice(start, end), more: start > 0, ...(end < all.length && { newer: true }) };
    }
    const all = this.visible().filter(({ offset }) => !before || !isKnown || offset < before.offset);
    const messages = all.slice(Math.max(all.length - size, 0)).map((message) => ({ type: "message", ...message }));
    return { ...page, messages, more: all.length > size, ...(!isKnown && { recovered: false }) };
  }
}

/**
 * Handles a request and returns the reply, or undefined if the reply was queued with the live
 * frames. `isDown` decides whether a room's owner is currently unreachable.
 */
export function handleRequest(rooms, request, { pageMax, listMax = pageMax, isDown, compares = true }) {
  const { type, id, after, only, sums } = request;
  const failed = (code, retry) => ({ type: "receipt", id, status: "failed", error: { code, message: code, retry } });
  const mine = rooms.filter((room) => room.members.has(room.user) && (!only || only.includes(room.name)));
  if (type === "rooms") {
    const down = mine.filter(isDown);
    const keyOf = ({ room, last, added_ts }) => `${(2e9 - (last?.ts ?? added_ts)).toFixed(6)} ${room}`;
    const all = mine.filter((room) => !down.includes(room)).map((room) => ({ ...room.summary(), top: at(room), start: room.start }));
    if (request.tags) for (const room of all) room.tag = tagOf(room);
    const rest = all.filter((room) => !after || keyOf(room) > after).sort((one, other) => (keyOf(one) < keyOf(other) ? -1 : 1));
    const size = only ? only.length : Math.min(listMax, request.limit);
    const next = rest.length > size ? keyOf(rest[size - 1]) : undefined;
    const unread = all.reduce((sum, { prefs, unread, mentions }) => sum + { all: unread, mentions, none: 0 }[prefs.alerts], 0);
    const totals = { type, id, unread, unavailable: down.length ? down.map(({ name }) => name) : undefined };
    return sums && compares ? { ...totals, rooms: [], changed: compare(all, sums) } : { ...totals, rooms: rest.slice(0, size), next };
  }
  if (type === "leave" || type === "unsubscribe") return { type: "receipt", id, status: "left" };
  const room = mine.find(({ name, stream }) => name === (request.rooms?.[0] ?? request.to ?? request).room || stream === request.stream);
  if (!room) return failed("not_allowed", false);
  if (isDown(room)) return failed("unreachable", true);
  if (type === "join") return room.join(request);
  if (type === "history") return { id, ...(room.history(request, pageMax) ?? failed("not_found", false)) };
  if (type === "subscribe") {
    room.isWatched = true;
    return { id, online: Object.fromEntries([...room.members.keys()].map((user) => [user, room.online.has(user)])) };
  }
  if (type === "send") {
    if (!room.bodies.has(request.options.id)) room.send(room.user, { ...request.options, body: request.body });
    return isDown(room) ? failed("unknown", true) : { type: "receipt", id, status: "accepted" };
  }
  if (type === "members") return { type, id, count: room.members.size, members: room.memberList() };
  room.read(room.user, request);
  return { type: "receipt", id, status: "accepted" };
}
