// Connection management: connecting, following redirects and reconnecting.
//
// A connection has one of three roles:
// - The *current* connection serves the client.
// - The *candidate* is still being opened, and becomes current when its `welcome` arrives.
// - A *previous* connection lingers after a move to another node, only to receive outstanding
//   replies.

import {
  brokenError,
  closedError,
  errorFromWire,
  RingpostError,
  shouldReconnect,
} from "./errors.js";
import { Heartbeat } from "./heartbeat.js";
import { Link } from "./link.js";
import { createRoute } from "./route.js";
import { hostOf, locateUrl, resolve, withQuery } from "./urls.js";
import { toJson } from "./wire.js";

/** @typedef {import("../index.d.ts").Position} Position */
/**
 * Callbacks into the state machine.
 * - `position`: returns the inbox position that a new connection resumes from
 * - `onFrame`: a frame was received; `isLate` is set if it arrived on the previous connection
 * - `onLinkLost`: a connection is gone, along with any replies still outstanding on it
 * - `dependsOn`: returns whether an outstanding reply can only arrive on this connection
 * - `offline`: there is no longer a current connection
 * - `end`: the client has closed and will not reconnect
 * @typedef {{
 *   position: () => Position | undefined,
 *   onWelcome: (welcome: any) => void,
 *   onFrame: (frame: any, isLate: boolean) => void,
 *   onLinkLost: (link: Link, error: RingpostError) => void,
 *   dependsOn: (link: Link) => boolean,
 *   offline: () => void,
 *   end: (error: RingpostError) => void,
 * }} Session
 */
/** @typedef {ReturnType<typeof createConnections>} Connections */

/**
 * Maximum number of consecutive redirects. There is normally just one, because nodes do not
 * redirect a client whose URL contains `hop`.
 */
const REDIRECTS_MAX = 5;
/** A connection that lasts this long resets the backoff. */
const STABLE_MS = 10_000;
/** Minimum time to keep the previous connection open after a move, for messages still in flight. */
const LINGER_MIN_MS = 500;
/**
 * Maximum time to keep the previous connection open for a reply that can only arrive there. It
 * exceeds the default `--call-timeout`.
 */
const LINGER_MAX_MS = 35_000;
/** Close code: a newer session of the same user replaced this one. */
const REPLACED = 4511;
/** Close code: the node is restarting. */
const RESTART = 1012;
/** Close code: the node cannot serve the client right now, for example without a quorum. */
const TRY_LATER = 1013;
/** Close code: the token is invalid or has expired. */
const UNAUTHORIZED = 4501;

/**
 * @param {import("./options.js").Settings} settings
 * @param {import("./machine.js").Host} host
 * @param {Session} session
 */
export function createConnections(settings, host, session) {
  const route = createRoute(settings, host.random);
  /** When to make the next attempt, if none is in progress. */
  let retryAt = host.now();
  /** @type {Link | undefined} */
  let current;
  /** @type {Link | undefined} */
  let candidate;
  /** @type {Set<Link>} */
  const previous = new Set();
  let redirects = 0;
  /** Number of consecutive connections that timed out. */
  let timeouts = 0;
  /**
   * The host that has just closed the connection with `TRY_LATER`.
   * @type {string | undefined}
   */
  let unavailable;

  /** Returns the time of the next attempt, honoring any retry-after delay from the target node. */
  const nextAttemptAt = () =>
    retryAt < Infinity ? Math.max(retryAt, route.availableAt()) : retryAt;

  /** @param {Link} link a previous connection */
  const closeAt = (link) => (session.dependsOn(link) ? link.deadline : link.notBefore);

  const deadAt = () => current?.heartbeat?.deadAt() ?? Infinity;
  const pingAt = () => current?.heartbeat?.pingAt() ?? Infinity;

  /**
   * Sends an application-level `ping`, because browsers do not expose WebSocket pings to scripts.
   * @param {Link} link
   */
  function ping(link) {
    link.heartbeat?.onPing(host.now());
    host.write(link, toJson({ type: "ping" }));
  }

  /** Sends a ping if one is due, or drops the current connection if it has timed out. */
  function checkHeartbeat() {
    if (!current) return;
    if (deadAt() > host.now()) {
      if (pingAt() <= host.now()) ping(current);
      return;
    }
    timeouts += 1;
    host.close(current, true);
    route.avoid(current.host);
    onCurrentLost(brokenError(current, "did not respond"), true);
  }

  /** Starts an attempt on the next configured node. */
  function tryNext() {
    const { user } = settings;
    const link = new Link(withQuery(route.take(), { user }), route.tokenReason());
    start(link);
    if (route.isDirect) return openConfigured(link);
    // Call `/locate` even when not following redirects, because browsers hide the HTTP status of a
    // rejected WebSocket handshake.
    link.located = undefined;
    host.locate(link, locateUrl(link.url), link.reason);
  }

  /** @param {Link} link */
  function openConfigured(link) {
    open(link, { redirect: settings.followRedirects ? "frame" : "never" });
  }

  /** @param {Link} link */
  function start(link) {
    link.deadline = host.now() + settings.connectTimeoutMs;
    retryAt = Infinity;
    candidate = link;
  }

  /**
   * Opens the WebSocket. `query` is passed only for configured nodes, which are trusted with the
   * token.
   * @param {Link} link
   * @param {object} [query]
   */
  function open(link, query) {
    host.open(link, withQuery(link.url, { ...query, ...session.position() }), !!query);
  }

  /**
   * Follows a `/locate` response or a redirect.
   * @param {Link} link
   * @param {string} to
   * @param {string} [reason]
   */
  function follow(link, to, reason) {
    const url = resolve(to, link.url);
    if (!url || ++link.redirects > REDIRECTS_MAX) {
      const where = String(to).split("?")[0];
      return onAttemptFailed(brokenError(link, `redirected to ${where}`), false);
    }
    link.url = url;
    link.retryAfterMs = undefined;
    if (route.availableAt(link.host) > host.now()) {
      // The ticket in the URL may expire during the wait, so start over from a configured node.
      candidate = undefined;
      retryAt = route.availableAt(link.host);
      return;
    }
    if (reason) {
      redirects += 1;
      host.emit("redirect", { to: link.host, reason });
    }
    start(link);
    open(link);
  }

  /**
   * Starts moving to the target of the `redirect` that was received on `from`, or to a configured
   * node if it names none.
   * @param {Link} from
   */
  function move(from) {
    const { url, reason } = /** @type {NonNullable<Link["pendingMove"]>} */ (from.pendingMove);
    from.pendingMove = undefined;
    route.newRound();
    if (url === undefined) {
      route.avoid(from.host);
      retryAt = host.now();
      redirects += 1;
      return host.emit("redirect", { to: route.nextHost(), reason });
    }
    const link = new Link(from.url);
    start(link);
    follow(link, url, reason);
  }

  /**
   * Handles a frame received before the `welcome`.
   * @param {Link} link
   * @param {any} frame
   */
  function onCandidateFrame(link, frame) {
    if (frame?.type === "welcome") return promote(link, frame);
    if (frame?.type === "error") {
      link.rejection = errorFromWire(frame);
      return;
    }
    host.close(link);
    if (frame?.type === "redirect") {
      link.located = false;
      follow(link, frame.url, frame.reason);
    } else {
      onAttemptFailed(brokenError(link, "sent no welcome"), false);
    }
  }

  /**
   * Promotes the candidate to the current connection.
   * @param {Link} link
   * @param {any} welcome
   */
  function promote(link, welcome) {
    link.connectedAt = host.now();
    link.heartbeat = new Heartbeat(settings, link.connectedAt, welcome.heartbeat_ms, timeouts);
    link.bytesMax = welcome.max_message_bytes || Infinity;
    link.dedupeMs = welcome.dedupe_window_ms || Infinity;
    if (current) {
      previous.add(current);
      current.notBefore = host.now() + LINGER_MIN_MS;
      current.deadline = host.now() + LINGER_MAX_MS;
    }
    current = link;
    candidate = undefined;
    route.onWelcome();
    session.onWelcome(welcome);
  }

  /**
   * Handles a failed connection attempt.
   * @param {RingpostError} error
   * @param {boolean} definite whether a retry would fail in the same way
   */
  function onAttemptFailed(error, definite) {
    const { located, rejection, retryAfterMs, host: node } = /** @type {Link} */ (candidate);
    const isLocated = !!located;
    error.retryAfterMs = rejection?.retryAfterMs ?? retryAfterMs;
    if (error.retryAfterMs !== undefined) route.markBusy(node, host.now(), error.retryAfterMs);
    candidate = undefined;
    if (route.failed(error, definite) && !current) return session.end(error);
    // The cluster may not have noticed yet that the located node is down. Skip `/locate` on the
    // next attempt, since any node will serve a client that cannot reach its owner.
    route.isDirect = isLocated;
    retryAt = host.now() + (isLocated && error.code === "broken" ? 0 : route.advance());
    if (!current) emitConnecting(error);
  }

  /**
   * Handles the loss of the current connection.
   * @param {RingpostError} error
   * @param {boolean} reconnect
   * @param {number} [wait]
   */
  function onCurrentLost(error, reconnect, wait) {
    const link = /** @type {Link} */ (current);
    current = undefined;
    session.onLinkLost(link, error);
    session.offline();
    if (!reconnect) return session.end(error);
    if (host.now() - link.connectedAt >= STABLE_MS) route.backoff.reset();
    if (!candidate && link.pendingMove) move(link);
    else if (!candidate) retryAt = Math.min(retryAt, host.now() + (wait ?? route.wait()));
    emitConnecting(error);
  }

  /** @param {RingpostError} error */
  function emitConnecting(error) {
    host.emit("state", {
      state: "connecting",
      error,
      retryInMs: candidate ? 0 : Math.ceil(Math.max(nextAttemptAt() - host.now(), 0)),
    });
  }

  /** @param {Link} link */
  function closePrevious(link) {
    previous.delete(link);
    host.close(link);
    session.onLinkLost(link, brokenError(link, "was closed"));
  }

  return {
    current: () => current,
    redirects: () => redirects,

    /**
     * Sends a request on the current connection, which must exist.
     * @param {string} text
     * @param {{type: string, id?: string, bytes?: number}} request
     */
    write(text, { type, id, bytes = text.length }) {
      const link = /** @type {Link} */ (current);
      if (link.heartbeat?.onRequest(type, id, bytes)) ping(link);
      host.write(link, text);
    },

    /** Returns when `tick` must next be called. */
    deadline: () =>
      Math.min(
        candidate?.deadline ?? Math.min(nextAttemptAt(), current?.pendingMove?.at ?? Infinity),
        pingAt(),
        deadAt(),
        ...[...previous].map(closeAt),
      ),

    /** Runs all timers that are due. */
    tick() {
      for (const link of previous) if (closeAt(link) <= host.now()) closePrevious(link);
      checkHeartbeat();
      if (candidate) {
        if (candidate.deadline > host.now()) return;
        // Treat a `/locate` timeout like a dead node, so that the next attempt skips `/locate`.
        candidate.located ??= true;
        host.close(candidate, true);
        onAttemptFailed(brokenError(candidate, "timed out"), false);
      } else if (current?.pendingMove && current.pendingMove.at <= host.now()) {
        move(current);
      }
      if (!candidate && nextAttemptAt() <= host.now()) tryNext();
    },

    /**
     * Called when the network may be back. Pings the current connection immediately, and shortens
     * any reconnect delay.
     */
    wake() {
      current?.heartbeat?.wake();
      route.backoff.reset();
      if (retryAt < Infinity) retryAt = Math.min(retryAt, host.now() + route.wait());
    },

    /** Replaces the current connection with a new one that resumes from the client's position. */
    reconnect() {
      if (!current || candidate) return;
      host.close(current);
      onCurrentLost(brokenError(current, "sent too much"), true, 0);
    },

    /**
     * Handles the result of `/locate`. `url` is absent if the request failed.
     * @param {Link} link
     * @param {string} [url]
     */
    located(link, url) {
      if (link !== candidate) return;
      // A node without a quorum keeps a client that comes straight back, and the configured URL may
      // be another name for it. Ask one other node first.
      const isFollowed = url !== undefined && settings.followRedirects;
      const leadsBack = isFollowed && hostOf(`${url}`) === unavailable && settings.nodes.length > 1;
      unavailable = undefined;
      if (leadsBack) return onAttemptFailed(brokenError(link, "led back to the same node"), false);
      link.located = isFollowed;
      if (link.located) follow(link, /** @type {string} */ (url));
      else openConfigured(link);
    },

    /**
     * Handles a connection that could not be opened.
     * @param {Link} link
     * @param {RingpostError} error
     * @param {boolean} definite
     */
    openFailed(link, error, definite) {
      if (link === candidate) onAttemptFailed(error, definite);
    },

    /**
     * Handles a text frame from a node.
     * @param {Link} link
     * @param {string} text
     */
    text(link, text) {
      const frame = parse(text);
      if (link === candidate) return onCandidateFrame(link, frame);
      const isLate = previous.has(link);
      if (!isLate && link !== current) return;
      link.heartbeat?.onFrame(host.now(), frame, text.length);
      if (!isLate) timeouts = link.heartbeat?.timeouts ?? 0;
      if (frame?.type === "redirect") {
        link.isEnding ||= frame.url === undefined || frame.reason === "drain";
        link.pendingMove = {
          at: host.now() + (frame.after_ms || 0),
          url: frame.url,
          reason: frame.reason,
        };
      } else if (frame) {
        session.onFrame(frame, isLate);
      } else {
        host.emit("error", new RingpostError("not_understood", `${link.host}: not understood`));
      }
    },

    /**
     * Handles a WebSocket close event.
     * @param {Link} link
     * @param {number} code
     * @param {string} reason
     */
    closed(link, code, reason) {
      const error = closedError(link, code, reason);
      const reconnect = shouldReconnect(code);
      if (link === current) {
        if (code === RESTART) route.backoff.reset();
        if (code === RESTART || code === TRY_LATER) route.avoid(link.host);
        if (code === TRY_LATER) unavailable = link.host;
        // Two normally final codes are recoverable: the session that replaced this one may be our
        // own candidate, and a token function may still supply a valid token.
        const isRecoverable =
          code === REPLACED ? candidate : code === UNAUTHORIZED && !route.failed(error, true);
        onCurrentLost(error, reconnect || !!isRecoverable);
      } else if (link === candidate) {
        if (link.rejection) {
          error.message = `${link.host} rejected the connection: ${link.rejection.message}`;
        }
        // After a redirect, the node checks a ticket rather than the token. The ticket may be spent
        // or expired even though the token is still valid.
        onAttemptFailed(error, !reconnect && !(code === UNAUTHORIZED && link.redirects));
      } else if (previous.delete(link)) {
        session.onLinkLost(link, error);
      }
    },

    /** Closes all connections and ignores any further frames from them. */
    shutDown() {
      for (const link of [current, ...previous, candidate]) {
        if (link) host.close(link, link === candidate);
      }
      current = candidate = undefined;
      previous.clear();
    },
  };
}

/**
 * @param {string} text
 * @returns {any} the frame, or `undefined` if it is malformed
 */
function parse(text) {
  try {
    const frame = JSON.parse(text);
    if (typeof frame?.type === "string") return frame;
  } catch {
    // The caller reports the error.
  }
}
