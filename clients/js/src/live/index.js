// Live lists of a user's conversations and their messages, for a page to draw. README.md describes them.
//
// This file connects the model to a client, a timer and the subscribers.

import { RingpostError } from "../errors.js";
import { createModel } from "./model.js";

const now = () => performance.now();

/** @type {typeof import("../../live.d.ts").readersOf} */
export const readersOf = ({ members }, { from, offset }) =>
  members.filter(({ user, read }) => user !== from && read.offset >= offset).map(({ user }) => user);

/** @type {typeof import("../../live.d.ts").conversations} */
export function conversations(client) {
  /** Each calls one subscriber if its snapshot has changed. @type {Set<() => void>} */
  const subscribers = new Set();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let timer;

  const model = createModel({
    now,
    random: Math.random,
    user: () => client.user,
    request({ type, room, stream, ...fields }, done) {
      const { epoch, offset } = fields;
      const reply =
        type === "rooms" ? client.rooms(fields)
        : type === "members" ? client.members(room, fields)
        : type === "read" ? client.read(room, { epoch, offset })
        : client.history(stream, fields);
      reply.then((reply) => run(() => done(undefined, reply)), (error) => run(() => done(error)));
    },
  });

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

  /** @param {import("../../index.d.ts").State} now */
  function follow({ state, error }) {
    if (state === "closed") run(() => model.end(error ?? new RingpostError("closed", "the program has closed it")));
    else run(state === "connected" ? model.online : () => model.offline(error));
  }

  const listeners = [client.on("frame", (frame) => run(() => model.hear(frame))), client.on("state", follow)];
  follow(client);

  const { snapshot, subscribe } = storeOf(model.snapshot);
  return {
    snapshot,
    subscribe,
    open(room, options) {
      const chat = run(() => model.open(room, options));
      const { end, ...store } = storeOf(chat.snapshot);
      return {
        ...store,
        loadOlder: () => run(chat.loadOlder),
        markRead: (upTo) => run(() => chat.markRead(upTo)),
        close() {
          end();
          run(chat.close);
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
