// Parses and builds node URLs for options and redirects.
//
// This module uses plain string operations, because React Native's `URL` cannot parse or modify
// these URLs.

import { RingpostError } from "./errors.js";

/** Matches the start of a URL that has a scheme, a host or an absolute path. */
const ROOTED = /^([a-z][a-z\d+.-]*:)?\//i;
/** Captures the `s` of a secure scheme, the credentials, the host, the path and the query. */
const PARTS =
  /^(?:ws|http)(s?):\/\/([^/?#]*@)?((?:\[[^\]/]+\]|[^\s/?#:@[\]\\]+)(?::\d+)?)(\/[^?#]*)?(\?[^#]*)?(?:#|$)/i;

/**
 * Splits a WebSocket or HTTP URL. Returns `undefined` if it is invalid.
 * @param {string} url
 * @param {string} [base] supplies the scheme and the host if `url` starts with a slash
 */
function parse(url, base = "") {
  const [origin = "", scheme = ""] = /^([^/]*)\/\/[^/?#]*/.exec(base) ?? [];
  const parts = PARTS.exec(
    url.startsWith("//") ? scheme + url : url.startsWith("/") ? origin + url : url,
  );
  if (!parts) return undefined;
  const [, secure, credentials = "", authority, path = "/", query = ""] = parts;
  const host = authority.toLowerCase().replace(secure ? /:443$/ : /:80$/, "");
  return { origin: `${secure ? "wss" : "ws"}://${credentials}${host}`, host, path, query };
}

/**
 * Returns the host and the port of a URL.
 * @param {string} url
 */
export const hostOf = (url) => parse(url)?.host ?? "";

/**
 * Returns a node's `/ws` URL. Accepts `ws://host:port`, `https://host/base`, `host:port` and, in a
 * browser, `/`.
 * @param {string} text
 */
export function nodeUrl(text) {
  const trimmed = String(text ?? "").trim();
  const url = parse(ROOTED.test(trimmed) ? trimmed : `ws://${trimmed}`, globalThis.location?.href);
  if (!url) throw new RingpostError("bad_url", `url is ${text}, not ws://host:port or wss://host`);
  return url.origin + url.path.replace(/(\/ws)?\/?$/, "/ws") + url.query;
}

/**
 * Sets query parameters; `undefined` removes one.
 * @param {string} url
 * @param {Record<string, string | number | undefined>} parameters
 */
export function withQuery(url, parameters) {
  const [address] = url.split("?");
  const existing = url.slice(address.length + 1).split("&");
  const pairs = existing.filter((pair) => pair && !Object.hasOwn(parameters, pair.split("=")[0]));
  for (const [name, value] of Object.entries(parameters)) {
    // `encodeURIComponent` throws for a lone surrogate.
    const text = String(value).replace(/[\ud800-\udfff]/gu, "\ufffd");
    if (value !== undefined) pairs.push(`${name}=${encodeURIComponent(text)}`);
  }
  return pairs.length ? `${address}?${pairs.join("&")}` : address;
}

/**
 * Converts a `/ws` URL to the corresponding `/locate` URL.
 * @param {string} url
 */
export const locateUrl = (url) => url.replace(/^ws/, "http").replace(/\/ws(?=\?|$)/, "/locate");

/**
 * Resolves a redirect target. Returns `undefined` if it is invalid or would downgrade from TLS to
 * plaintext.
 * @param {string} to
 * @param {string} from the URL of the current connection
 */
export function resolve(to, from) {
  const url = parse(String(to), from);
  if (!url || (from.startsWith("wss:") && !url.origin.startsWith("wss:"))) return undefined;
  return url.origin + url.path + url.query;
}
