// Entry point of `ringpost/live`: live lists of a user's conversations and messages, ready to
// render. See README.md for usage.
//
// This file connects the model (model.js) to a client, a timer, the storage and subscribers.

import { RingpostError } from "../errors.js";
import { memoryStorage } from "./memory.js";
import { createModel } from "./model.js";

export { keyOf } from "./entries.js";

/**
 * `user` is for `ringpost/react`, which knows the expected user before a node has confirmed it.
 * @typedef {import("../../live.d.ts").ConversationsOptions & {user?: string}} Options
 */

const now = () => performance.now();

/** @type {typeof import("../../live.d.ts").readersOf} */
export const readersOf = ({ members }, { from, offset = Infinity, ts = Infinity }) =>
  members
    .filter(({ user, read }) => user !== from && read.offset >= offset)
    .filter(({ hidden_through_ts = 0 }) => ts > hidden_through_ts)
    .map(({ user }) => user);

/**
 * @param {import("../../index.d.ts").Client} client
 * @param {Options} [options]
 * @returns {import("../../live.d.ts").Conversations}
 */
export function conversations(client, { storage, user } = {}) {
  /** The user whose saved data was loaded. Cleared if the client connects as someone else. */
  let expectedUser = storage?.user ?? user;
  /**
   * One function per subscriber, which notifies it if its snapshot has changed.
   * @type {Set<() => void>}
   */
  const subscribers = new Set();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let timer;
  /**
   * The outbox's backing store.
   * @type {import("./memory.js").OutboxStorage | undefined}
   */
  let outboxStorage;
  let unmirror = () => {};

  /** @type {import("./view.js").Host} */
  const host = {
    now,
    storage,
    date: Date.now,
    random: Math.random,
    user: () => client.user ?? expectedUser ?? "",
    request(request, done) {
      sendRequest(client, request).then(
        (reply) => run(() => done(undefined, reply)),
        (error) => run(() => done(error)),
      );
    },
  };
  const model = createModel(host);

  /**
   * Applies an input to the model, runs any work that is due, and notifies subscribers.
   * @template T
   * @param {() => T} input
   */
  function run(input) {
    const result = input();
    model.tick();
    clearTimeout(timer);
    const deadline = model.deadline();
    const wait = Math.max(Math.ceil(deadline - now()), 0);
    if (deadline < Infinity) timer = setTimeout(() => run(() => {}), wait);
    // Use a separate microtask for each subscriber, because it may throw or reenter the model.
    for (const notify of subscribers) queueMicrotask(notify);
    return result;
  }

  /**
   * @template T
   * @param {() => T} snapshot
   * @returns {import("../../live.d.ts").Store<T> & {end: () => void}}
   */
  function createStore(snapshot) {
    /** @type {Set<() => void>} */
    const own = new Set();
    const unsubscribe = (/** @type {() => void} */ notify) => {
      if (own.delete(notify)) subscribers.delete(notify);
    };
    return {
      snapshot,
      subscribe(listener) {
        /** @type {T | undefined} */
        let lastSnapshot;
        const notify = () => {
          if (!subscribers.has(notify) || lastSnapshot === snapshot()) return;
          lastSnapshot = snapshot();
          listener(lastSnapshot);
        };
        own.add(notify);
        subscribers.add(notify);
        notify();
        return () => unsubscribe(notify);
      },
      end: () => own.forEach(unsubscribe),
    };
  }

  /**
   * Passes data to the model once the storage has loaded it.
   * @template T
   * @param {Promise<T | undefined> | undefined} loading
   * @param {(saved: T) => void} apply
   */
  function restore(loading, apply) {
    loading?.then((saved) => saved && host.storage && run(() => apply(saved)));
  }

  /**
   * Shares the outbox with other tabs and clients through the given storage.
   * @param {typeof outboxStorage} next
   */
  function mirror(next) {
    unmirror();
    model.outbox.use((outboxStorage = next));
    // Deferred, because a storage may call its listeners during this outbox's own write.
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
      next?.onLost?.(() => model.outbox.use(next)),
    ];
    unmirror = () => removers.splice(0).forEach((remove) => remove?.());
  }

  /** Loads the operations left behind by earlier page loads and clients. */
  function loadOutbox() {
    const source = outboxStorage;
    if (!source) return;
    model.outbox.awaitRestore();
    source
      .loadOutbox()
      .then((saved) => source === outboxStorage && run(() => model.outbox.restore(saved)));
  }

  /** @param {import("../../index.d.ts").State} now */
  function onState({ state, error }) {
    // A different user has logged in. The saved messages must not be sent in their name.
    if (expectedUser && expectedUser !== host.user()) {
      expectedUser = host.storage = undefined;
      model.clear();
      mirror(undefined);
    }
    if (!outboxStorage && host.user()) mirror(memoryStorage(client.url, host.user()));
    if (state === "closed") {
      unmirror();
      run(() => model.end(error ?? new RingpostError("closed", "closed by the application")));
    } else if (state === "connected") {
      loadOutbox();
      run(model.online);
    } else {
      run(() => model.offline(error));
    }
  }

  const listeners = [
    // Use the `presence_change` event instead of the raw frame, because it also covers changes that
    // the client discovers when it resubscribes.
    client.on("frame", (frame) => {
      if (frame.type !== "presence_change") run(() => model.onFrame(frame));
    }),
    client.on("presence_change", (change) =>
      run(() => model.onFrame({ ...change, type: "presence_change" })),
    ),
    client.on("state", onState),
    client.on("closing", model.flushReads),
  ];
  if (storage) mirror(storage);
  onState(client);
  if (client.state !== "connected") loadOutbox();

  const { snapshot, subscribe } = createStore(model.snapshot);
  restore(host.storage?.loadList(), (rooms) => model.list.restore(rooms));
  if (storage) subscribe(({ status, rooms }) => status === "live" && host.storage?.saveList(rooms));

  return {
    snapshot,
    subscribe,
    open(room, options) {
      const chat = run(() => model.open(room, options));
      const { end, ...store } = createStore(chat.snapshot);
      restore(host.storage?.loadChat(room), (saved) => chat.restore(saved));
      if (storage) {
        store.subscribe(({ status, hasOlder, hasNewer, members, memberCount }) => {
          if (status === "live" && !hasNewer) {
            host.storage?.saveChat(room, {
              messages: chat.timeline.all(),
              hasOlder,
              members,
              memberCount,
            });
          }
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
        // Resolves after subscribers have been notified, so that the caller can scroll to what they
        // rendered.
        jumpTo: (message) =>
          new Promise((resolve) =>
            run(() => chat.jumpTo(message, (isShown) => queueMicrotask(() => resolve(isShown)))),
          ),
        markRead: (upTo) => run(() => chat.markRead(upTo)),
        close() {
          end();
          run(() => chat.close());
        },
      };
    },
    close() {
      model.flushReads();
      subscribers.clear();
      for (const remove of listeners) remove();
      onState({ state: "closed" });
    },
  };
}

/**
 * Maps a request from the model to the corresponding client method. Writes make a single attempt,
 * because the outbox does its own retries.
 * @param {import("../../index.d.ts").Client} client
 * @param {import("./view.js").Frame} request
 * @returns {Promise<any>}
 */
function sendRequest(client, { type, room, stream, ...fields }) {
  const { epoch, offset, to, target, name, body, options } = fields;
  switch (type) {
    case "rooms":
      return client.rooms(fields);
    case "members":
      return client.members(room, fields);
    case "read":
      return client.read(room, { epoch, offset });
    case "send":
      return client.send(to, body, { ...options, retry: false });
    case "react":
      return client.react(to, target, name, { ...options, retry: false });
    case "delete":
      return client.delete(to, target, { ...options, retry: false });
    case "subscribe":
      return client.subscribe({ room, members: true });
    case "unsubscribe":
      return client.unsubscribe({ room, members: true });
    default:
      return client.history(stream, fields);
  }
}
