// A host that records the machine's actions, and a platform with fake sockets and responses.

import { createMachine } from "../../src/machine.js";
import { settingsOf } from "../../src/options.js";

/** Creates a machine whose time and random numbers the test sets. It asks for its conversations only with `catchUp`. */
export function scripted(options = {}) {
  const settings = settingsOf({ url: "ws://n1:1", user: "alice", WebSocket: Object, catchUp: false, ...options });
  const done = [];
  const note = (kind) => (...rest) => void done.push([kind, ...rest]);
  const names = ["locate", "open", "write", "close", "renewToken", "message", "tell", "end"];
  const host = { ...Object.fromEntries(names.map((name) => [name, note(name)])), now: () => script.now, date: () => script.now + script.slept, random: () => script.random };
  const script = { now: 0, slept: 0, random: 1 };
  const machine = createMachine(settings, host);
  const { connections } = machine;
  return Object.assign(script, {
    machine,
    /** Returns the actions since the last call, or only those of one kind. */
    done: (kind) => done.splice(0).filter(([name]) => !kind || name === kind),
    /** Returns the frames that were written since the last call. */
    frames: () => script.done("write").map(([, , text]) => JSON.parse(text)),
    /** The same without pings. */
    written: () => script.frames().filter(({ type }) => type !== "ping"),
    /** Sets the time and calls `tick`. */
    at(now) {
      script.now = now;
      machine.tick();
      return script;
    },
    said: (link, message) => connections.text(link, JSON.stringify(message)),
    closed: (link, code, reason = "") => connections.closed(link, code, reason),
    /** Answers the pending `/locate`. Returns the link and URL of the connection that follows. */
    located(url = "ws://n2:2/ws?user=alice&hop=1") {
      const [[, link]] = script.done("locate");
      connections.located(link, url);
      const [[, , opened]] = script.done("open");
      return { link, url: opened };
    },
    welcome(link, more = {}) {
      script.said(link, { type: "welcome", user: "alice", session: "s", node: "n2", heartbeat_ms: 25_000, ...more });
    },
    /** Connects the machine. Its position is in epoch `e`. */
    connect() {
      script.at(script.now);
      const { link } = script.located();
      script.welcome(link, { epoch: "e", offset: 0 });
      script.done();
      return link;
    },
    message: (link, offset, more = {}) =>
      script.said(link, {
        ...{ type: "message", stream: "inbox", id: `m${offset}`, from: "bob", to: { user: "alice" }, body: offset, ts: 1 },
        ...(offset === undefined ? {} : { epoch: "e", offset }),
        ...more,
      }),
  });
}

/** Creates fake sockets. The test plays the node. */
export function fakePlatform() {
  const sockets = [];
  const fetches = [];
  class WebSocket {
    sent = [];
    constructor(url, protocols) {
      Object.assign(this, { url, protocols });
      sockets.push(this);
    }
    send(text) {
      this.sent.push(JSON.parse(text));
    }
    close(code) {
      this.closedWith = code;
    }
    say(message) {
      this.onmessage?.({ data: JSON.stringify(message) });
    }
    end(code, reason = "") {
      this.onclose?.({ code, reason });
    }
    fail() {
      this.onerror?.({});
    }
  }
  /** The response of `/locate`. Status 0 means a failed request. */
  const locate = { status: 200, body: { url: "ws://n2:2/ws?hop=1&ticket=t" } };
  const fetch = async (url, { headers }) => {
    fetches.push({ url, headers });
    if (!locate.status) throw new TypeError("fetch failed");
    return new Response(JSON.stringify(locate.body), { status: locate.status, headers: locate.headers });
  };
  return { WebSocket, fetch, sockets, fetches, locate };
}
