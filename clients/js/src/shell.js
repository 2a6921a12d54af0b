// The I/O shell around the state machine (machine.js). Implements its host with real WebSockets,
// `/locate` requests, the token source and a timer.

import { FINAL_CLOSE_CODES, RingpostError } from "./errors.js";
import { createMachine } from "./machine.js";

/** @typedef {import("./link.js").Link} Link */
/** @typedef {import("./events.js").Events} Events */
/** @typedef {import("./options.js").Settings} Settings */
/** @typedef {import("../index.d.ts").TokenReason} TokenReason */
const now = () => performance.now();

/** The longest delay that `setTimeout` supports. */
const TIMER_MAX_MS = 2 ** 31 - 1;

/** @typedef {ReturnType<typeof createShell>} Shell */

/**
 * @param {import("./options.js").Settings} settings
 * @param {Events} events
 */
export function createShell(settings, events) {
  /**
   * Application callbacks, deferred until the state machine has finished its step.
   * @type {(() => void)[]}
   */
  const deferred = [];
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let timer;
  let isFlushing = false;

  const machine = createMachine(settings, {
    locate,
    open,
    close,
    renewToken,
    emit: defer("emit"),
    write: ({ socket }, text) => socket.send(text),
    message: defer("message"),
    emitFrame: (frame) => defer("emit")("frame", frame),
    end(error) {
      globalThis.removeEventListener?.("online", wake);
      defer("end")(error);
    },
    now,
    date: Date.now,
    random: Math.random,
  });
  const { connections } = machine;

  globalThis.addEventListener?.("online", wake);
  flushAt(0);

  /**
   * Applies an input to the state machine, then runs any work that is due.
   * @template T
   * @param {() => T} input
   */
  function run(input) {
    try {
      return input();
    } finally {
      flush();
    }
  }

  function flush() {
    // Listeners can reenter the client. The outer `flush` handles any resulting work.
    if (isFlushing) return;
    isFlushing = true;
    // Run listeners first, so that after a `welcome` their requests go out ahead of the potentially
    // large catch-up room list.
    runDeferred();
    machine.tick();
    runDeferred();
    isFlushing = false;
    flushAt(machine.deadline());
  }

  function runDeferred() {
    for (let callback = deferred.shift(); callback; callback = deferred.shift()) callback();
  }

  /** @param {number} deadline */
  function flushAt(deadline) {
    clearTimeout(timer);
    if (deadline === Infinity) return;
    // Node.js warns about a negative delay.
    const wait = Math.max(Math.ceil(deadline - now()), 0);
    timer = setTimeout(flush, Math.min(wait, TIMER_MAX_MS));
  }

  function wake() {
    run(connections.wake);
  }

  /**
   * Wraps an `Events` method so that calls to it are deferred until the next flush.
   * @template {"message" | "emit" | "end"} T
   * @param {T} method
   * @returns {(...args: Parameters<Events[T]>) => void}
   */
  function defer(method) {
    return (...args) => void deferred.push(() => /** @type {any} */ (events)[method](...args));
  }

  /**
   * @param {Link} link
   * @param {boolean} [immediately]
   */
  function close({ abort, socket }, immediately) {
    abort.abort();
    if (!socket) return;
    socket.onmessage = socket.onclose = socket.onerror = () => {};
    // The `ws` package waits for the peer's Close frame, even if the peer is gone.
    if (immediately && socket.terminate) socket.terminate();
    else socket.close(1000);
  }

  /**
   * @param {Link} link
   * @param {string} url
   * @param {TokenReason} reason
   */
  async function locate(link, url, reason) {
    const { fetch = globalThis.fetch } = settings;
    /** @type {string | undefined} */
    let to;
    try {
      link.token = await getToken(reason);
      const headers = link.token ? { authorization: `Bearer ${link.token}` } : undefined;
      const credentials = settings.tokenless ? "include" : "omit";
      const response = await fetch(url, {
        headers,
        signal: link.abort.signal,
        cache: "no-store",
        credentials,
      });
      const text = await response.text();
      // Only nodes send this header. An error status without it may come from a gateway, and is not
      // final.
      const code = FINAL_CLOSE_CODES[Number(response.headers.get("ringpost-close-code"))];
      if (code) {
        throw new RingpostError(
          code,
          `${link.host} returned ${response.status}: ${text.slice(0, 200).trim()}`,
        );
      }
      if (response.ok) to = JSON.parse(text).url;
      // The node may only be rejecting lookups, so try to connect anyway. Save the delay now,
      // because browsers hide the headers of a failed handshake.
      const seconds = Number(response.headers.get("retry-after"));
      if (seconds > 0) link.retryAfterMs = seconds * 1000;
    } catch (error) {
      // Any error but a `RingpostError` means that either `/locate` is blocked or the node is down.
      // Connecting directly will show which.
      if (error instanceof RingpostError) return openFailed(link, error);
    }
    run(() => connections.located(link, to));
  }

  /**
   * @param {Link} link
   * @param {string} url
   * @param {boolean} isConfigured
   */
  async function open(link, url, isConfigured) {
    const protocols = ["ringpost.v1.json"];
    try {
      // After a redirect, the ticket in the URL replaces the token.
      if (isConfigured) {
        const bearer = link.token ?? (await getToken(link.reason));
        if (bearer) protocols.push(`ringpost.bearer.${bearer}`);
        if (link.abort.signal.aborted) return;
      }
      const { WebSocket = globalThis.WebSocket } = settings;
      const socket = (link.socket = new WebSocket(url, protocols));
      socket.onmessage = (/** @type {MessageEvent} */ { data }) =>
        run(() => connections.text(link, data));
      socket.onclose = (/** @type {CloseEvent} */ { code, reason }) =>
        run(() => connections.closed(link, code, reason));
      // Only `error` can say why a connection failed, so it takes the place of the `close` that
      // follows it.
      socket.onerror = (/** @type {any} */ { message = "" }) => {
        if (!link.connectedAt) socket.onclose({ code: 1006, reason: message });
      };
    } catch (error) {
      // If the platform rejects a configured URL (such as `ws:` on an HTTPS page), retrying will
      // not help. Any other URL may have come from a gateway, so it is worth a retry.
      openFailed(link, asError(error, "unsupported", !isConfigured));
    }
  }

  async function renewToken() {
    if (typeof settings.token !== "function") return;
    try {
      const fresh = await getToken("expiring");
      await run(() => machine.auth(/** @type {string} */ (fresh)));
    } catch (error) {
      const failure = asError(error);
      // The next connection fetches a new token anyway.
      if (failure.code === "unknown" || failure.code === "closed") return;
      defer("emit")("error", failure);
      run(machine.renewLater);
    }
  }

  /** @param {TokenReason} reason */
  async function getToken(reason) {
    const source = settings.token;
    if (source === undefined) return;
    try {
      const value = typeof source === "function" ? await source({ reason }) : source;
      // Validate the token here, because the platform's error messages would leak it. A retry can
      // only help if the token came from a function.
      if (!/^[\w.~+/=-]+$/.test(value ?? "")) {
        throw new RingpostError("no_token", "invalid token", { retry: source !== value });
      }
      return value;
    } catch (error) {
      throw asError(error, "no_token");
    }
  }

  /**
   * @param {Link} link
   * @param {RingpostError} error
   */
  function openFailed(link, error) {
    run(() => connections.openFailed(link, error, !error.retry));
  }

  return { machine, run };
}

/**
 * @param {unknown} error
 * @param {RingpostError["code"]} [code]
 * @param {boolean} [retry]
 */
const asError = (error, code = "broken", retry = true) =>
  error instanceof RingpostError ? error : new RingpostError(code, String(error), { retry });
