// Connects, follows redirects, and reconnects.
//
// There are up to three connections. The *current* one serves the client. The *trial* is being opened, and becomes the
// current one with its `welcome`. The *leaving* one is the previous connection after a move; it only brings missing
// replies.

import { broken, closedError, isReconnect, refusal, RingpostError } from "./errors.js";
import { Heartbeat } from "./heartbeat.js";
import { Link } from "./link.js";
import { createRoute } from "./route.js";
import { locateUrl, resolve, withQuery } from "./urls.js";
import { textOf } from "./wire.js";

/** @typedef {import("../index.d.ts").Position} Position */
/**
 * Callbacks for changes of the connections.
 * - `position`: returns the position from which a new connection resumes
 * - `said`: a node has sent a message; `late` if it came on the leaving connection
 * - `lost`: a connection is gone, and with it the replies that were missing there
 * - `dependsOn`: returns whether a missing reply can only come on this connection
 * - `offline`: there is no current connection
 * - `end`: the client has ended and does not reconnect
 * @typedef {{
 *   position: () => Position | undefined,
 *   welcomed: (welcome: any) => void,
 *   said: (said: any, late: boolean) => void,
 *   lost: (link: Link, error: RingpostError) => void,
 *   dependsOn: (link: Link) => boolean,
 *   offline: () => void,
 *   end: (error: RingpostError) => void,
 * }} Session
 */
/** @typedef {ReturnType<typeof createConnections>} Connections */

/** Maximum number of redirects in a row. Usually there is one, because nodes do not redirect clients with `hop`. */
const REDIRECTS_MAX = 5;
/** A connection that lasts this long resets the backoff. */
const STABLE_MS = 10_000;
/** Minimum time for which the old connection is read after a move. Messages may still be on their way. */
const LINGER_MIN_MS = 500;
/** Maximum time for which the old connection is kept while a reply is missing that can only come there. */
const LINGER_MAX_MS = 5_000;
/** Close code of a session that was replaced by a newer one of the same user. */
const REPLACED = 4511;
/** Close code of a node that restarts. */
const RESTART = 1012;
/** Close code for a token that is invalid or has expired. */
const UNAUTHORIZED = 4501;

/**
 * @param {import("./options.js").Settings} settings
 * @param {import("./machine.js").Host} host
 * @param {Session} session
 */
export function createConnections(settings, host, session) {
  const route = createRoute(settings, host.random);
  /** Time of the next attempt, unless there is a trial. */
  let retryAt = host.now();
  /** @type {Link | undefined} */
  let current;
  /** @type {Link | undefined} */
  let trial;
  /** @type {Link | undefined} */
  let leaving;
  let redirects = 0;
  /** Number of connections in a row that have timed out. */
  let timeouts = 0;

  /** The next attempt also waits for the time that its node has named. */
  const nextTryAt = () => (retryAt < Infinity ? Math.max(retryAt, route.freeAt()) : retryAt);

  const leaveAt = () => (leaving ? (session.dependsOn(leaving) ? leaving.by : leaving.notBefore) : Infinity);

  const deadAt = () => current?.heartbeat?.deadAt() ?? Infinity;
  const pingAt = () => current?.heartbeat?.pingAt() ?? Infinity;

  /** Scripts cannot see WebSocket pings, so the client sends `ping` messages. @param {Link} link */
  function ping(link) {
    link.heartbeat?.pinged(host.now());
    host.write(link, textOf({ type: "ping" }));
  }

  function beat() {
    if (!current) return;
    if (deadAt() > host.now()) return void (pingAt() <= host.now() && ping(current));
    timeouts += 1;
    host.close(current, true);
    route.avoid(current.host);
    lost(broken(current, "did not answer"), true);
  }

  /** Tries the next of the configured nodes. */
  function tryNext() {
    const { user } = settings;
    const link = new Link(withQuery(route.take(), { user }), route.tokenReason());
    start(link);
    if (route.isDirect) return openGiven(link);
    // Ask `/locate` even if redirects are not followed: scripts cannot see the HTTP status of a refused handshake.
    link.located = undefined;
    host.locate(link, locateUrl(link.url), link.reason);
  }

  /** @param {Link} link */
  function openGiven(link) {
    open(link, { redirect: settings.followRedirects ? "frame" : "never" });
  }

  /** @param {Link} link */
  function start(link) {
    link.by = host.now() + settings.connectTimeoutMs;
    retryAt = Infinity;
    trial = link;
  }

  /**
   * Opens a connection. `more` has query parameters for a configured node, which may see the token.
   * @param {Link} link @param {object} [more]
   */
  function open(link, more) {
    host.open(link, withQuery(link.url, { ...more, ...session.position() }), !!more);
  }

  /** Follows the answer of `/locate` or a redirect. @param {Link} link @param {string} to @param {string} [reason] */
  function follow(link, to, reason) {
    const url = resolve(to, link.url);
    if (!url || ++link.redirects > REDIRECTS_MAX) {
      const where = String(to).split("?")[0];
      return failed(broken(link, `redirected to ${where}`), false);
    }
    link.url = url;
    link.retryAfterMs = undefined;
    if (route.freeAt(link.host) > host.now()) {
      // The ticket in the URL may expire meanwhile, so the client starts again from a configured node.
      trial = undefined;
      retryAt = route.freeAt(link.host);
      return;
    }
    if (reason) {
      redirects += 1;
      host.tell("redirect", { to: link.host, reason });
    }
    start(link);
    open(link);
  }

  /** Moves to the node that a `redirect` on this connection has named. @param {Link} from */
  function move(from) {
    const { url, reason } = /** @type {NonNullable<Link["moving"]>} */ (from.moving);
    from.moving = undefined;
    route.newRound();
    const link = new Link(from.url);
    start(link);
    follow(link, url, reason);
  }

  /** @param {Link} link @param {any} said */
  function trialSaid(link, said) {
    if (said?.type === "welcome") return welcome(link, said);
    if (said?.type === "error") return void (link.rejected = refusal(said));
    host.close(link);
    if (said?.type === "redirect") {
      link.located = false;
      follow(link, said.url, said.reason);
    } else {
      failed(broken(link, "sent no welcome"), false);
    }
  }

  /** Makes the trial the current connection. @param {Link} link @param {any} welcome */
  function welcome(link, welcome) {
    link.since = host.now();
    link.heartbeat = new Heartbeat(settings, link.since, welcome.heartbeat_ms, timeouts);
    link.bytesMax = welcome.max_message_bytes || Infinity;
    link.dedupeMs = welcome.dedupe_window_ms || Infinity;
    if (current) {
      letGo();
      leaving = current;
      leaving.notBefore = host.now() + LINGER_MIN_MS;
      leaving.by = host.now() + LINGER_MAX_MS;
    }
    current = link;
    trial = undefined;
    route.welcomed();
    session.welcomed(welcome);
  }

  /**
   * Handles a trial that has failed.
   * @param {RingpostError} error @param {boolean} definite another attempt would fail in the same way
   */
  function failed(error, definite) {
    const { located, rejected, retryAfterMs, host: node } = /** @type {Link} */ (trial);
    const isLocated = !!located;
    error.retryAfterMs = rejected?.retryAfterMs ?? retryAfterMs;
    if (error.retryAfterMs !== undefined) route.spare(node, host.now(), error.retryAfterMs);
    trial = undefined;
    if (route.failed(error, definite) && !current) return session.end(error);
    // The cluster may not have noticed yet that the located node is down. Skip `/locate` next: any node serves a client
    // that cannot reach its owner.
    route.isDirect = isLocated;
    retryAt = host.now() + (isLocated && error.code === "broken" ? 0 : route.onward());
    if (!current) tellWhy(error);
  }

  /**
   * Handles the end of the current connection.
   * @param {RingpostError} error @param {boolean} reconnect @param {number} [wait]
   */
  function lost(error, reconnect, wait) {
    const link = /** @type {Link} */ (current);
    current = undefined;
    session.lost(link, error);
    session.offline();
    if (!reconnect) return session.end(error);
    if (host.now() - link.since >= STABLE_MS) route.backoff.reset();
    if (!trial && link.moving) move(link);
    else if (!trial) retryAt = Math.min(retryAt, host.now() + (wait ?? route.wait()));
    tellWhy(error);
  }

  /** @param {RingpostError} error */
  function tellWhy(error) {
    host.tell("state", { state: "connecting", error, retryInMs: trial ? 0 : Math.ceil(Math.max(nextTryAt() - host.now(), 0)) });
  }

  function letGo() {
    const link = leaving;
    if (!link) return;
    leaving = undefined;
    host.close(link);
    session.lost(link, broken(link, "was closed"));
  }

  return {
    current: () => current,
    redirects: () => redirects,

    /**
     * Sends a request on the current connection, which must exist.
     * @param {string} text @param {{type: string, id?: string, bytes?: number}} request
     */
    write(text, { type, id, bytes = text.length }) {
      const link = /** @type {Link} */ (current);
      if (link.heartbeat?.requested(type, id, bytes)) ping(link);
      host.write(link, text);
    },

    /** Returns when `tick` has to be called next. */
    deadline: () =>
      Math.min(
        trial?.by ?? Math.min(nextTryAt(), current?.moving?.at ?? Infinity),
        pingAt(),
        deadAt(),
        leaveAt(),
      ),

    /** Does everything that is due. */
    tick() {
      if (leaveAt() <= host.now()) letGo();
      beat();
      if (trial) {
        if (trial.by > host.now()) return;
        // Treat a `/locate` without an answer like a dead node: the next attempt skips `/locate`.
        trial.located ??= true;
        host.close(trial, true);
        failed(broken(trial, "timed out"), false);
      } else if (current?.moving && current.moving.at <= host.now()) {
        move(current);
      }
      if (!trial && nextTryAt() <= host.now()) tryNext();
    },

    /** The network may be back: pings the current connection now, and shortens the wait for the next attempt. */
    wake() {
      current?.heartbeat?.wake();
      route.backoff.reset();
      if (retryAt < Infinity) retryAt = Math.min(retryAt, host.now() + route.wait());
    },

    /** Replaces the current connection by a new one, which resumes from the client's position. */
    renew() {
      if (!current || trial) return;
      host.close(current);
      lost(broken(current, "sent too much"), true, 0);
    },

    /**
     * Handles the answer of `/locate`, or its failure if there is no `url`.
     * @param {Link} link @param {string} [url]
     */
    located(link, url) {
      if (link !== trial) return;
      link.located = url !== undefined && settings.followRedirects;
      if (link.located) follow(link, /** @type {string} */ (url));
      else openGiven(link);
    },

    /**
     * Handles a connection that could not be opened.
     * @param {Link} link @param {RingpostError} error @param {boolean} definite
     */
    refused(link, error, definite) {
      if (link === trial) failed(error, definite);
    },

    /** Handles a message of a node. @param {Link} link @param {string} text */
    text(link, text) {
      const said = parse(text);
      if (link === trial) return trialSaid(link, said);
      const late = link === leaving;
      if (!late && link !== current) return;
      link.heartbeat?.heard(host.now(), said, text.length);
      if (!late) timeouts = link.heartbeat?.timeouts ?? 0;
      if (said?.type === "redirect") {
        link.moving = { at: host.now() + (said.after_ms || 0), url: said.url, reason: said.reason };
      } else if (said) {
        session.said(said, late);
      } else {
        host.tell("error", new RingpostError("not_understood", `${link.host}: not understood`));
      }
    },

    /** Handles the end of a connection. @param {Link} link @param {number} code @param {string} reason */
    closed(link, code, reason) {
      const error = closedError(link, code, reason);
      const reconnect = isReconnect(code);
      if (link === current) {
        if (code === RESTART) route.backoff.reset();
        // The trial may be the newer session that replaced this one, and a token function may give a valid token.
        const changed = code === REPLACED ? trial : code === UNAUTHORIZED && !route.failed(error, true);
        lost(error, reconnect || !!changed);
      } else if (link === trial) {
        if (link.rejected) error.message = `${link.host} refused: ${link.rejected.message}`;
        // After a redirect the node checks a ticket. The ticket may be used or expired while the token is still valid.
        failed(error, !reconnect && !(code === UNAUTHORIZED && link.redirects));
      } else if (link === leaving) {
        leaving = undefined;
        session.lost(link, error);
      }
    },

    /** Closes all connections and ignores what they still bring. */
    shutDown() {
      for (const link of [current, leaving, trial]) if (link) host.close(link, link === trial);
      current = leaving = trial = undefined;
    },
  };
}

/** @param {string} text @returns {any} an object with a type, or `undefined` */
function parse(text) {
  try {
    const said = JSON.parse(text);
    if (typeof said?.type === "string") return said;
  } catch {
    // The caller reports the error.
  }
}
