// Live lists of a user's conversations and their messages, for a page to draw. README.md describes them.
//
// This file connects the model to a client, a timer, the storage and the subscribers.

import { RingpostError } from "../errors.js";
import { memoryStorage } from "./memory.js";
import { createModel } from "./model.js";

export { keyOf } from "./entries.js";

/**
 * `user` is for `ringpost/react`, which expects a user before a node has confirmed one.
 * @typedef {import("../../live.d.ts").ConversationsOptions & {user?: string}} Options
 */

const now = () => performance.now();

/** @type {typeof import("../../live.d.ts").readersOf} */
export const readersOf = ({ members }, { from, offset = Infinity }) =>
  members.filter(({ user, read }) => user !== from && read.offset >= offset).map(({ user }) => user);

/**
 * @param {import("../../index.d.ts").Client} client @param {Options} [options]
 * @returns {import("../../live.d.ts").Conversations}
 */
export function conversations(client, { storage, user } = {}) {
  /** Whose saved data the lists have loaded, until a node names somebody else. */
  let expectedUser = storage?.user ?? user;
  /** Each calls one subscriber if its snapshot has changed. @type {Set<() => void>} */
  const subscribers = new Set();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let timer;
  /** Where the outbox is kept. @type {import("./memory.js").OutboxStorage | undefined} */
  let outboxStorage;
  let unmirror = () => {};

  /** @type {import("./view.js").Host} */
  const host = {
    now,
    storage,
    date: Date.now,
    random: Math.random,
    user: () => client.user ?? expectedUser ?? "",
    request({ type, room, stream, ...fields }, done) {
      const { epoch, offset, to, target, name, body, options } = fields;
      const reply =
        type === "rooms" ? client.rooms(fields)
        : type === "members" ? client.members(room, fields)
        : type === "read" ? client.read(room, { epoch, offset })
        : type === "send" ? client.send(to, body, { ...options, retry: false })
        : type === "react" ? client.react(to, target, name, { ...options, retry: false })
        : type === "delete" ? client.delete(to, target, { ...options, retry: false })
        : type === "subscribe" ? client.subscribe({ room, members: true })
        : type === "unsubscribe" ? client.unsubscribe({ room, members: true })
        : client.history(stream, fields);
      reply.then((reply) => run(() => done(undefined, reply)), (error) => run(() => done(error)));
    },
  };
  const model = createModel(host);

  /** Gives the model an input, does what is due, and tells the subscribers. @template T @param {() => T} happen */
  function run(happen) {
    const result = happen();
    model.tick();
    clearTimeout(timer);
    const deadline = model.deadline();
    if (deadline < Infinity) timer = setTimeout(() => run(() => {}), Math.ceil(deadline - now()));
    // Each in a task of its own: a subscriber may throw, or call back.
    for (const tell of subscribers) queueMicrotask(tell);
    return result;
  }

  /** @template T @param {() => T} snapshot @returns {import("../../live.d.ts").Store<T> & {end: () => void}} */
  function storeOf(snapshot) {
    /** @type {Set<() => void>} */
    const own = new Set();
    const unsubscribe = (/** @type {() => void} */ tell) => void (own.delete(tell) && subscribers.delete(tell));
    return {
      snapshot,
      subscribe(listener) {
        /** @type {T | undefined} */
        let told;
        const tell = () => void (subscribers.has(tell) && told !== snapshot() && listener((told = snapshot())));
        own.add(tell);
        subscribers.add(tell);
        tell();
        return () => unsubscribe(tell);
      },
      end: () => own.forEach(unsubscribe),
    };
  }

  /** Gives the model what the storage has loaded. @template T @param {Promise<T | undefined> | undefined} loading @param {(saved: T) => void} take */
  function restore(loading, take) {
    loading?.then((saved) => saved && host.storage && run(() => take(saved)));
  }

  /** Shares the outbox with the other tabs and clients. @param {typeof outboxStorage} next */
  function mirror(next) {
    unmirror();
    model.outbox.use((outboxStorage = next));
    // Deferred, because a storage may call its listeners in the middle of this outbox's own write.
    const runSoon = () => queueMicrotask(() => run(() => {}));
    const removers = [
      next?.onSaved?.((operation) => {
        model.outbox.savedElsewhere(operation);
        runSoon();
      }),
      next?.onDropped((id, outcome) => {
        model.outbox.droppedElsewhere(id, outcome);
        runSoon();
      }),
    ];
    unmirror = () => removers.splice(0).forEach((remove) => remove?.());
  }

  /** Picks up what earlier pages and clients have left. */
  function loadOutbox() {
    const from = outboxStorage;
    if (!from) return;
    model.outbox.awaitRestore();
    from.loadOutbox().then((saved) => from === outboxStorage && run(() => model.outbox.restore(saved)));
  }

  /** @param {import("../../index.d.ts").State} now */
  function follow({ state, error }) {
    // Somebody else has logged in. The saved messages must not go out in that user's name.
    if (expectedUser && expectedUser !== host.user()) {
      expectedUser = host.storage = undefined;
      model.forget();
      mirror(undefined);
    }
    if (!outboxStorage && host.user()) mirror(memoryStorage(client.url, host.user()));
    if (state === "closed") {
      unmirror();
      run(() => model.end(error ?? new RingpostError("closed", "the program has closed it")));
    } else if (state === "connected") {
      loadOutbox();
      run(model.online);
    } else run(() => model.offline(error));
  }

  const listeners = [
    // The client also reports the changes of presence that it finds when it subscribes again. Those are no frames.
    client.on("frame", (frame) => frame.type === "presence_change" || run(() => model.hear(frame))),
    client.on("presence_change", (change) => run(() => model.hear({ ...change, type: "presence_change" }))),
    client.on("state", follow),
  ];
  if (storage) mirror(storage);
  follow(client);
  if (client.state !== "connected") loadOutbox();

  const { snapshot, subscribe } = storeOf(model.snapshot);
  restore(host.storage?.loadList(), (rooms) => model.list.restore(rooms));
  if (storage) subscribe(({ status, rooms }) => status === "live" && host.storage?.saveList(rooms));

  return {
    snapshot,
    subscribe,
    open(room, options) {
      const chat = run(() => model.open(room, options));
      const { end, ...store } = storeOf(chat.snapshot);
      restore(host.storage?.loadChat(room), (saved) => chat.restore(saved));
      if (storage) {
        store.subscribe(({ status, hasOlder, hasNewer, members, memberCount }) => {
          if (status === "live" && !hasNewer) host.storage?.saveChat(room, { messages: chat.timeline.all(), hasOlder, members, memberCount });
        });
      }
      return {
        ...store,
        send: (body, options) => run(() => chat.send(body, options)),
        retry: (id) => run(() => model.outbox.retry(id)),
        discard: (id) => run(() => model.outbox.discard(id)),
        react(message, name, on) {
          try {
            return run(() => chat.react(message, name, on));
          } catch (error) {
            return Promise.reject(error);
          }
        },
        setTyping: (isTyping) => chat.setTyping(isTyping),
        loadOlder: () => run(() => chat.timeline.loadOlder()),
        loadNewer: () => run(() => chat.timeline.loadNewer()),
        // It resolves behind the calls of the subscribers, so that a page can scroll to what they have drawn.
        jumpTo: (message) => new Promise((resolve) => run(() => chat.jumpTo(message, (isShown) => queueMicrotask(() => resolve(isShown))))),
        markRead: (upTo) => run(() => chat.markRead(upTo)),
        close() {
          end();
          run(() => chat.close());
        },
      };
    },
    close() {
      subscribers.clear();
      for (const remove of listeners) remove();
      follow({ state: "closed" });
    },
  };
}
