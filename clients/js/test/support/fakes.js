// Test doubles: a host that records the state machine's actions, and a platform with fake sockets
// and a fake `fetch`.

import { createMachine } from "../../src/machine.js";
import { settingsOf } from "../../src/options.js";

/**
 * Creates a state machine whose clock and randomness are controlled by the test. Catch-up is off by
 * default, so the machine does not request its room list.
 */
export function scripted(options = {}) {
  const settings = settingsOf({ url: "ws://n1:1", user: "alice", WebSocket: Object, catchUp: false, ...options });
  const actions = [];
  const record = (kind) => (...rest) => void actions.push([kind, ...rest]);
  const names = ["locate", "open", "write", "close", "renewToken", "message", "emit", "end"];
  const host = { ...Object.fromEntries(names.map((name) => [name, record(name)])), now: () => script.now, date: () => script.now + script.slept, random: () => script.random };
  const script = { now: 0, slept: 0, random: 1 };
  const machine = createMachine(settings, host);
  const { connections } = machine;
  return Object.assign(script, {
    machine,
    /** Drains the recorded actions and returns them, optionally filtered by kind. */
    actions: (kind) => actions.splice(0).filter(([name]) => !kind || name === kind),
    /** Drains the recorded actions and returns the frames that were written. */
    frames: () => script.actions("write").map(([, , text]) => JSON.parse(text)),
    /** Like `frames`, but without pings. */
    written: () => script.frames().filter(({ type }) => type !== "ping"),
    /** Sets the clock and ticks the machine. */
    at(now) {
      script.now = now;
      machine.tick();
      return script;
    },
    receive: (link, message) => connections.text(link, JSON.stringify(message)),
    closed: (link, code, reason = "") => connections.closed(link, code, reason),
    /** Responds to the pending `/locate`. Returns the link and URL of the resulting connection. */
    located(url = "ws://n2:2/ws?user=alice&hop=1") {
      const [[, link]] = script.actions("locate");
      connections.located(link, url);
      const [[, , opened]] = script.actions("open");
      return { link, url: opened };
    },
    welcome(link, more = {}) {
      script.receive(link, { type: "welcome", user: "alice", session: "s", node: "n2", heartbeat_ms: 25_000, ...more });
    },
    /** Completes a handshake, leaving the inbox position at the start of epoch `e`. */
    connect() {
      script.at(script.now);
      const { link } = script.located();
      script.welcome(link, { epoch: "e", offset: 0 });
      script.actions();
      return link;
    },
    message: (link, offset, more = {}) =>
      script.receive(link, {
        ...{ type: "message", stream: "inbox", id: `m${offset}`, from: "bob", to: { user: "alice" }, body: offset, ts: 1 },
        ...(offset === undefined ? {} : { epoch: "e", offset }),
        ...more,
      }),
  });
}

/** Creates a fake `WebSocket` and `fetch`, through which the test acts as the node. */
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
    receive(message) {
      this.onmessage?.({ data: JSON.stringify(message) });
    }
    end(code, reason = "") {
      this.onclose?.({ code, reason });
    }
    fail() {
      this.onerror?.({});
    }
  }
  /** The `/locate` response. Status 0 simulates a network error. */
  const locate = { status: 200, body: { url: "ws://n2:2/ws?hop=1&ticket=t" } };
  const fetch = async (url, { headers }) => {
    fetches.push({ url, headers });
    if (!locate.status) throw new TypeError("fetch failed");
    return new Response(JSON.stringify(locate.body), { status: locate.status, headers: locate.headers });
  };
  return { WebSocket, fetch, sockets, fetches, locate };
}
