// Connects the machine to sockets, `/locate`, the token and a timer.

import { CLOSE_NAMES, RingpostError } from "./errors.js";
import { createMachine } from "./machine.js";

/** @typedef {import("./link.js").Link} Link */
/** @typedef {import("./events.js").Events} Events */
/** @typedef {import("./options.js").Settings} Settings */
/** @typedef {import("../index.d.ts").TokenReason} TokenReason */
const now = () => performance.now();

/** Maximum delay of a browser's timer. */
const TIMER_MAX_MS = 2 ** 31 - 1;

/** @typedef {ReturnType<typeof createShell>} Shell */

/** @param {import("./options.js").Settings} settings @param {Events} events */
export function createShell(settings, events) {
  /** Calls to the program that wait until the machine has finished its step. @type {(() => void)[]} */
  const news = [];
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let timer;
  let isFlushing = false;

  const machine = createMachine(settings, {
    locate,
    open,
    close,
    renewToken,
    tell: soon("tell"),
    write: ({ socket }, text) => socket.send(text),
    message: soon("message"),
    heard: (said) => soon("tell")("frame", said),
    end(error) {
      globalThis.removeEventListener?.("online", wake);
      soon("end")(error);
    },
    now,
    date: Date.now,
    random: Math.random,
  });
  const { connections } = machine;

  globalThis.addEventListener?.("online", wake);
  flushAt(0);

  /**
   * Gives the machine an input, and then does what is due.
   * @template T @param {() => T} happen
   */
  function run(happen) {
    try {
      return happen();
    } finally {
      flush();
    }
  }

  function flush() {
    // A listener may call the client. The outer call handles what this causes.
    if (isFlushing) return;
    isFlushing = true;
    // Listeners run first, so that after a `welcome` their requests precede the catch-up's long list.
    tellNews();
    machine.tick();
    tellNews();
    isFlushing = false;
    flushAt(machine.deadline());
  }

  function tellNews() {
    for (let tell = news.shift(); tell; tell = news.shift()) tell();
  }

  /** @param {number} deadline */
  function flushAt(deadline) {
    clearTimeout(timer);
    if (deadline === Infinity) return;
    const wait = Math.ceil(deadline - now());
    timer = setTimeout(flush, Math.min(wait, TIMER_MAX_MS));
  }

  function wake() {
    run(connections.wake);
  }

  /** @template {"message" | "tell" | "end"} T @param {T} what @returns {(...of: Parameters<Events[T]>) => void} */
  function soon(what) {
    return (...of) => void news.push(() => /** @type {any} */ (events)[what](...of));
  }

  /** @param {Link} link @param {boolean} [atOnce] */
  function close({ abort, socket }, atOnce) {
    abort.abort();
    if (!socket) return;
    socket.onmessage = socket.onclose = socket.onerror = () => {};
    // The package `ws` waits for the peer's Close frame, even if the peer is gone.
    if (atOnce && socket.terminate) socket.terminate();
    else socket.close(1000);
  }

  /** @param {Link} link @param {string} url @param {TokenReason} reason */
  async function locate(link, url, reason) {
    const { fetch = globalThis.fetch } = settings;
    /** @type {string | undefined} */
    let to;
    try {
      link.token = await token(reason);
      const headers = link.token ? { authorization: `Bearer ${link.token}` } : undefined;
      const credentials = settings.tokenless ? "include" : "omit";
      const answer = await fetch(url, { headers, signal: link.abort.signal, cache: "no-store", credentials });
      const text = await answer.text();
      // Only a node sends this header. A status without it may be a gateway's, and is not final.
      const code = CLOSE_NAMES[Number(answer.headers.get("ringpost-close-code"))];
      if (code) throw new RingpostError(code, `${link.host} answered ${answer.status}: ${text.slice(0, 200).trim()}`);
      if (answer.ok) to = JSON.parse(text).url;
      // The node may refuse only lookups, so the client still connects. But scripts cannot see the header of a handshake.
      const seconds = Number(answer.headers.get("retry-after"));
      if (seconds > 0) link.retryAfterMs = seconds * 1000;
    } catch (error) {
      // Other errors may mean that `/locate` is blocked or the node is down. Connecting to the node shows which.
      if (error instanceof RingpostError) return refused(link, error);
    }
    run(() => connections.located(link, to));
  }

  /** @param {Link} link @param {string} url @param {boolean} given */
  async function open(link, url, given) {
    const protocols = ["ringpost.v1.json"];
    try {
      // After a redirect, the ticket in the URL replaces the token.
      if (given) {
        const bearer = link.token ?? (await token(link.reason));
        if (bearer) protocols.push(`ringpost.bearer.${bearer}`);
        if (link.abort.signal.aborted) return;
      }
      const { WebSocket = globalThis.WebSocket } = settings;
      const socket = (link.socket = new WebSocket(url, protocols));
      socket.onmessage = (/** @type {MessageEvent} */ { data }) => run(() => connections.text(link, data));
      socket.onclose = (/** @type {CloseEvent} */ { code, reason }) =>
        run(() => connections.closed(link, code, reason));
      // If the connection is refused, sockets of Node 22 emit only `error`. Others also emit
      // `close`, which is then ignored.
      socket.onerror = (/** @type {any} */ { message = "" }) => link.since || socket.onclose({ code: 1006, reason: message });
    } catch (error) {
      // The platform would reject a configured URL again, for example `ws:` from a page with TLS.
      // Any other URL may have come from a gateway.
      refused(link, asError(error, "unsupported", !given));
    }
  }

  async function renewToken() {
    if (typeof settings.token !== "function") return;
    try {
      const fresh = await token("expiring");
      await run(() => machine.auth(/** @type {string} */ (fresh)));
    } catch (error) {
      const why = asError(error);
      // The next connection gets a token anyway.
      if (why.code === "unknown" || why.code === "closed") return;
      soon("tell")("error", why);
      run(machine.renewLater);
    }
  }

  /** @param {TokenReason} reason */
  async function token(reason) {
    const source = settings.token;
    if (source === undefined) return;
    try {
      const given = typeof source === "function" ? await source({ reason }) : source;
      // Check the token here, because errors of the platform would contain it. A retry
      // helps only if a function gives it.
      if (!/^[\w.~+/=-]+$/.test(given ?? "")) throw new RingpostError("no_token", "invalid token", { retry: source !== given });
      return given;
    } catch (error) {
      throw asError(error, "no_token");
    }
  }

  /** @param {Link} link @param {RingpostError} error */
  function refused(link, error) {
    run(() => connections.refused(link, error, !error.retry));
  }

  return { machine, run };
}

/** @param {unknown} error @param {RingpostError["code"]} [code] @param {boolean} [retry] */
const asError = (error, code = "broken", retry = true) =>
  error instanceof RingpostError ? error : new RingpostError(code, String(error), { retry });
