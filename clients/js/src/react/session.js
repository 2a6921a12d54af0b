// Wraps a client and its chats in lazy stores that do nothing until they have a subscriber.
//
// React may render a component without ever mounting it (on the server, under Suspense, or in
// StrictMode). Creating these stores during render is safe, because only an effect opens them.

import { connect } from "../index.js";
import { conversations } from "../live/index.js";

/** @import { Client, Options } from "../../index.d.ts" */
/** @import { Chat, ChatOptions, ChatSnapshot, ListSnapshot, Store } from "../../live.d.ts" */
/** @import { Storage } from "../../storage.d.ts" */
/** @typedef {ReturnType<typeof createSession>} Session */
/** @typedef {ReturnType<typeof createRoom>} Room */

/** @type {ListSnapshot} */
const LOADING_LIST = { status: "loading", unread: 0, rooms: [], unavailable: [] };
/** @type {ChatSnapshot} */
const LOADING_CHAT = {
  status: "loading",
  messages: [],
  hasOlder: false,
  isLoadingOlder: false,
  hasNewer: false,
  isLoadingNewer: false,
  members: [],
  memberCount: 0,
  online: [],
  typing: [],
};

/**
 * A reference-counted resource that is opened on first use and closed after the last release.
 * @template T
 */
class RefCounted {
  /** @type {T | undefined} */
  value;
  #refCount = 0;
  #open;
  #close;

  /**
   * @param {() => T} open
   * @param {(value: T) => void} close
   */
  constructor(open, close) {
    this.#open = open;
    this.#close = close;
  }

  hold() {
    this.value ??= this.#open();
    this.#refCount += 1;
    return this.value;
  }

  release() {
    // Defer the release, because StrictMode immediately reruns each effect after cleaning it up.
    // Closing synchronously would cost a second connection.
    queueMicrotask(() => {
      this.#refCount -= 1;
      if (this.#refCount || !this.value) return;
      this.#close(this.value);
      this.value = undefined;
    });
  }

  /**
   * Returns a store that keeps the resource open while it has subscribers, and yields `idle` while
   * the resource is closed.
   * @template S
   * @param {(value: T) => Store<S>} pick
   * @param {S} idle
   */
  store(pick, idle) {
    return {
      idle: () => idle,
      snapshot: () => (this.value ? pick(this.value).snapshot() : idle),
      subscribe: (/** @type {() => void} */ listener) => {
        const unsubscribe = pick(this.hold()).subscribe(listener);
        return () => {
          unsubscribe();
          this.release();
        };
      },
    };
  }
}

/**
 * Returns a store that updates whenever the client's state changes.
 * @param {Client} client
 * @returns {Store<{client?: Client}>}
 */
function stateOf(client) {
  let snapshot = { client };
  client.on("state", () => (snapshot = { client }));
  return {
    snapshot: () => snapshot,
    subscribe: (listener) => client.on("state", () => listener(snapshot)),
  };
}

/**
 * @param {() => Options & {storage?: () => Storage}} settings
 * @param {string} [user] the user that the app expects to be logged in
 */
export function createSession(settings, user) {
  /**
   * Created only once. A late call to a chat action reopens the session, and a new storage would
   * recreate the database that a logout just deleted.
   * @type {Storage | undefined}
   */
  let storage;
  const shared = new RefCounted(
    () => {
      const { storage: createStorage, ...options } = settings();
      const client = connect(options);
      storage ??= createStorage?.();
      const list = conversations(client, { storage, user });
      return { client, token: options.token, state: stateOf(client), list };
    },
    ({ client, list }) => {
      list.close();
      client.close();
    },
  );
  const state = shared.store(({ state }) => state, {});
  return {
    shared,
    state,
    list: shared.store(({ list }) => list, LOADING_LIST),

    /**
     * Passes a new token to the client. Returns a function that cancels the callback.
     * @param {string} token
     * @param {() => void} onUnusable called if the client has closed, belongs to another user, or
     *   its node rejects the token
     */
    renew(token, onUnusable) {
      const open = shared.value;
      if (!open || open.token === token) return;
      if (open.client.user && open.client.user !== user) return onUnusable();
      let isLatest = true;
      open.token = token;
      open.client.auth(token).catch(({ retry }) => {
        if (isLatest && (!retry || open.client.state === "closed")) onUnusable();
      });
      return () => void (isLatest = false);
    },
  };
}

/**
 * @param {Session} session
 * @param {string} name
 * @param {ChatOptions} options
 */
export function createRoom(session, name, options) {
  const shared = new RefCounted(
    () => session.shared.hold().list.open(name, options),
    (chat) => {
      chat.close();
      session.shared.release();
    },
  );
  /**
   * @template {keyof Chat} Name
   * @param {Name} method
   * @returns {Chat[Name]}
   */
  const action =
    (method) =>
    (/** @type {any[]} */ ...args) => {
      // A child's effect runs before its parent has subscribed, so the chat may not be open yet.
      const chat = shared.hold();
      shared.release();
      return Reflect.apply(chat[method], chat, args);
    };
  return {
    name,
    client: () => session.shared.value?.client,
    ...shared.store((chat) => chat, LOADING_CHAT),
    actions: {
      send: action("send"),
      retry: action("retry"),
      discard: action("discard"),
      react: action("react"),
      setTyping: action("setTyping"),
      loadOlder: action("loadOlder"),
      loadNewer: action("loadNewer"),
      jumpTo: action("jumpTo"),
      markRead: action("markRead"),
    },
  };
}
