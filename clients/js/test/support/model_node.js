// A model of a cluster with conversations, as one session of one user sees it. Live frames and replies travel
// separately, so each can overtake the other.

/** Returns a generator of numbers from 0 to 1 (xorshift32). */
export function randomOf(seed) {
  let state = Math.imul(seed, 0x9e3779b1) | 1;
  return () => {
    for (const shift of [13, -17, 5]) state ^= shift > 0 ? state << shift : state >>> -shift;
    return (state >>> 0) / 2 ** 32;
  };
}

const at = ({ epoch, offset }) => ({ epoch, offset });

/** Returns a message of a node as the live lists of a user show it. */
export function shown({ reactions, ...message }, user) {
  const own = Object.entries(reactions ?? {}).map(([name, reaction]) => [name, { ...reaction, mine: reaction.users.includes(user) }]);
  return reactions ? { ...message, reactions: Object.fromEntries(own) } : message;
}

/** One conversation at its owner. */
export class Room {
  epoch = "e0";
  offset = 0;
  /** Each has `now`, the message as clients get it, `changedAt`, and `unreadAt`, the offset from which it is unread. */
  stored = [];
  /** By user: `rights`, `read`, `data`, `prefs`, and `hiddenUpTo`, an offset. */
  members = new Map();
  /** Frames that the session has not got yet. */
  live = [];
  /** The session gets the frames after this position. */
  start;
  /** Every body that a message has had, by id. */
  bodies = new Map();
  data = {};
  /** The users who are connected, and whether the session is told of changes. */
  online = new Set();
  isWatched = false;
  /** An edit has ended an open message, or a reaction has come and gone. A client cannot always tell where the message has ended. */
  isAmbiguous = false;
  /** The frames do not say whether a message has moved its sender's read position. */
  hidesMove = false;
  /** Positions from which a client can resume have one of these epochs. */
  #epochs = new Set(["0", "e0"]);
  #clock;

  constructor(name, user, clock) {
    Object.assign(this, { name, user, stream: `room:${name}` });
    this.#clock = clock;
  }

  #next() {
    // Offsets have gaps.
    this.offset += 1 + (this.#clock() % 2);
    return at(this);
  }

  #emit(frame) {
    if (this.members.has(this.user)) this.live.push(frame);
  }

  #emitMember(user) {
    this.#emit({ type: "member", room: this.name, user, member: true, ...(user === this.user && { start: this.start }) });
  }

  /** Begins a new session. */
  connect() {
    Object.assign(this, { live: [], start: at(this), isWatched: false });
  }

  #isVisible = ({ now }) => now.offset > (this.members.get(this.user)?.hiddenUpTo ?? Infinity);

  /** Returns the messages that the user may see. */
  visible() {
    return this.stored.filter(this.#isVisible).map(({ now }) => now);
  }

  add(user, hides = false) {
    if (this.members.has(user)) return;
    const read = this.#next();
    this.members.set(user, { rights: "rw", read, data: {}, prefs: { alerts: "all", data: {} }, addedAt: this.#clock(), hiddenUpTo: hides ? read.offset : 0 });
    if (user === this.user) this.start = read;
    this.#emitMember(user);
  }

  /** Gives a member the other rights. Only that user hears of it. */
  changeRights(user) {
    const member = this.members.get(user);
    if (!member) return;
    member.rights = member.rights === "r" ? "rw" : "r";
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

  /** Adds a user's reaction, or removes it if it is there. */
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

  /** @param {"append" | "finish" | "cancelled" | "edited" | "deleted"} how @param {string[]} [mentions] those of an edit */
  change(message, how, mentions) {
    const { state, ...before } = message.now;
    const grows = how === "append" || how === "finish";
    if (state === "deleted" || (state !== "open" && (grows || how === "cancelled"))) return;
    const text = ` ${this.#clock()}`;
    const body = { append: before.body + text, finish: before.body + text, cancelled: before.body, edited: text, deleted: null }[how];
    message.now = { ...before, body, ...(how === "finish" ? {} : { state: grows ? "open" : how }) };
    if (how === "edited" && mentions) message.now.mentions = mentions;
    if (how === "deleted" || !message.now.mentions?.length) delete message.now.mentions;
    if (how === "deleted") delete message.now.reactions;
    message.changedAt = this.#next();
    if (how !== "append") message.unreadAt ??= this.offset;
    if (how === "edited" && state === "open") this.isAmbiguous = true;
    this.bodies.get(before.id).add(body);
    this.hidesMove ||= !this.#isVisible(message);
    if (!this.#isVisible(message)) return;
    const appended = { type: "appended", stream: this.stream, ...at(this), from: before.from, target: before.id, text };
    this.#emit(how === "append" ? appended : this.#changed(message));
  }

  #changed({ now, changedAt }) {
    return { type: "changed", stream: this.stream, ...changedAt, message: now };
  }

  read(user, position) {
    const member = this.members.get(user);
    if (!member || !this.#epochs.has(position.epoch) || position.offset <= member.read.offset) return;
    member.read = at(position);
    // The session may learn of this read before it gets that message.
    this.hidesMove ||= this.stored.some(({ now }) => now.from === user && now.offset > position.offset);
    this.#next();
    this.#emit({ type: "read", room: this.name, user, ...member.read });
  }

  /** Returns the messages and changes after an offset, as a reader gets them that catches up. */
  #since(offset) {
    const visible = this.stored.filter(this.#isVisible);
    const messages = visible.filter(({ now }) => now.offset > offset).map(({ now }) => ({ type: "message", ...now }));
    const changes = visible.filter(({ changedAt }) => changedAt?.offset > offset).map((message) => this.#changed(message));
    return [...messages, ...changes].sort((one, other) => one.offset - other.offset);
  }

  /** Replaces the waiting messages and changes by their present state, as for a session that reads slowly. */
  fold() {
    const [first] = this.live.filter(({ stream }) => stream);
    if (!first || this.live.some(({ type, stream, epoch }) => ["member", "error", "receipt"].includes(type) || (stream && epoch !== this.epoch))) return;
    this.live = [...this.live.filter(({ stream }) => !stream), ...this.#since(first.offset - 1)];
    this.isAmbiguous ||= this.stored.some(({ hadReaction, now, unreadAt }) => hadReaction && !now.reactions && unreadAt >= first.offset && unreadAt > now.offset);
  }

  /** Answers a `join`. With a position, the receipt and a replay follow the live frames that wait. */
  join({ id, rooms, since = rooms?.[0].since }) {
    const outcome = { ...at(since ?? this), ...(since && { recovered: true }) };
    const receipt = { type: "receipt", id, status: "joined", ...(rooms ? { rooms: [{ room: this.name, ...outcome }] } : outcome) };
    if (!since) return receipt;
    this.live.push(receipt, ...this.#since(since.offset));
  }

  /** Gives the room another owner. */
  failOver() {
    this.epoch = `e${this.#clock()}`;
    this.#epochs.add(this.epoch);
  }

  /** Drops the waiting messages and changes, and says so. */
  lose() {
    this.live = this.live.filter(({ stream }) => !stream);
    this.#emit({ type: "error", code: "unknown", room: this.name, retry: true });
  }

  #unread(user) {
    const { read, hiddenUpTo } = this.members.get(user);
    const isNews = ({ from, offset, state, silent }) => from !== user && !silent && offset > hiddenUpTo && state !== "deleted";
    return this.stored.filter(({ now, unreadAt }) => unreadAt > read.offset && isNews(now));
  }

  /** Returns the room's entry in the user's list. */
  summary() {
    const { rights, read, prefs, addedAt } = this.members.get(this.user);
    const unread = this.#unread(this.user);
    const mentions = unread.filter(({ now }) => now.mentions?.includes(this.user)).length;
    const last = this.visible().findLast(({ silent }) => !silent);
    return { room: this.name, rights, unread: unread.length, mentions, read, data: this.data, prefs, added_ts: addedAt, ...(last && { last }) };
  }

  memberList() {
    return [...this.members].map(([user, { rights, read, data }]) => ({ user, rights, read, data })).sort((one, other) => one.user.localeCompare(other.user));
  }

  /** Answers `history` with at most `pageMax` entries. */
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

/** Answers a request of the user, unless the reply goes with the live frames. `isDown` says whether a room's owner does not answer now. */
export function answer(rooms, request, { pageMax, listMax = pageMax, isDown }) {
  const { type, id, after, only } = request;
  const failed = (code, retry) => ({ type: "receipt", id, status: "failed", error: { code, message: code, retry } });
  const mine = rooms.filter((room) => room.members.has(room.user) && (!only || only.includes(room.name)));
  if (type === "rooms") {
    const down = mine.filter(isDown);
    const keyOf = ({ room, last, added_ts }) => `${(2e9 - (last?.ts ?? added_ts)).toFixed(6)} ${room}`;
    const all = mine.filter((room) => !down.includes(room)).map((room) => ({ ...room.summary(), top: at(room), start: room.start }));
    const rest = all.filter((room) => !after || keyOf(room) > after).sort((one, other) => (keyOf(one) < keyOf(other) ? -1 : 1));
    const size = only ? only.length : Math.min(listMax, request.limit);
    const next = rest.length > size ? keyOf(rest[size - 1]) : undefined;
    const unread = all.reduce((sum, { prefs, unread, mentions }) => sum + { all: unread, mentions, none: 0 }[prefs.alerts], 0);
    return { type, id, unread, rooms: rest.slice(0, size), next, unavailable: down.length ? down.map(({ name }) => name) : undefined };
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
