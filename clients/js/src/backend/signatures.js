// Tokens, and the check of what nodes post. Each needs an optional package, loaded at its first use. The imports
// stand in `try` with literal names: bundlers then include a package that is installed, and tolerate one that is not.

import { RingpostError } from "../errors.js";

/** @import * as Api from "../../backend.d.ts" */

/** Strangers can post, too. The largest request of a node with default limits has about 3 MiB. */
const BODY_BYTES_MAX = 16 * 1024 * 1024;
const SECRET_BYTES_MIN = 32;
const SIGNED_HEADERS = ["webhook-id", "webhook-timestamp", "webhook-signature"];

/** @param {string} name @param {unknown} cause */
const missing = (name, cause) =>
  Object.assign(new RingpostError("unsupported", `this needs the package ${name}: npm install ${name}`), { cause });

/** @param {string} why */
const refused = (why) => new RingpostError("unauthorized", `the request is refused: ${why}`);

/** @type {typeof Api.signToken} */
export async function signToken(claims, key, { expiresInS = 3600, alg = "HS256", kid } = {}) {
  // A token without a user is one for an anonymous client, with the rights of these claims.
  if (claims.sub == null) throw new RingpostError("bad_request", "the claims need `sub`, the user");
  let jose;
  try {
    jose = await import("jose");
  } catch (cause) {
    throw missing("jose", cause);
  }
  const iat = Math.floor(Date.now() / 1000);
  const token = new jose.SignJWT({ iat, ...claims, exp: Number(claims.exp ?? iat + expiresInS) });
  token.setProtectedHeader({ alg, kid, typ: "JWT" });
  if (!alg.startsWith("HS")) return token.sign(await jose.importPKCS8(key, alg));
  // Nodes ignore white space at the end of the file, too.
  const secret = new TextEncoder().encode(key?.replace(/[ \t\f\r\n]+$/, ""));
  if (secret.length < SECRET_BYTES_MIN || key.startsWith("-----BEGIN")) {
    throw new RingpostError("bad_request", `give a secret of ${SECRET_BYTES_MIN} bytes or more, or a key with its alg`);
  }
  return token.sign(secret);
}

/** @type {typeof Api.verifyEvents} */
export async function verifyEvents(request, secrets) {
  const { events } = await verify(request, secrets);
  if (!Array.isArray(events)) throw refused("it has no events. Is it a question?");
  return events;
}

/** @type {typeof Api.verifyQuestion} */
export async function verifyQuestion(request, secrets) {
  const question = await verify(request, secrets);
  if (typeof question.action !== "string") throw refused("it has no action. Is it a list of events?");
  return question;
}

/** Returns the parsed body. @param {any} request @param {Api.Secrets} secrets @returns {Promise<any>} */
async function verify(request, secrets) {
  const verifiers = await verifiersOf([secrets].flat());
  const header = (/** @type {string} */ name) =>
    typeof request.headers.get === "function"
      ? request.headers.get(name)
      : Object.entries(request.headers).find(([key]) => key.toLowerCase() === name)?.[1];
  const headers = Object.fromEntries(SIGNED_HEADERS.map((name) => [name, String(header(name) ?? "")]));
  if (Object.values(headers).includes("")) throw refused("it has no signature");
  const body = await textOf(request);
  let why = "";
  for (const verifier of verifiers) {
    try {
      return verifier.verify(body, headers) ?? {};
    } catch (error) {
      why = /** @type {Error} */ (error).message;
    }
  }
  throw refused(why);
}

/** @param {string[]} secrets */
async function verifiersOf(secrets) {
  let library;
  try {
    library = await import("standardwebhooks");
  } catch (cause) {
    throw missing("standardwebhooks", cause);
  }
  // Nodes also take a secret in several lines or without padding, and the library does not.
  const canonical = (/** @type {string} */ secret) => btoa(atob(secret.trim().replace(/^whsec_/, "")));
  try {
    if (secrets.length > 0 && secrets.every(canonical)) {
      return secrets.map((secret) => new library.Webhook(canonical(secret)));
    }
  } catch {
    // The error might quote the secret.
  }
  throw new RingpostError("bad_request", "each secret must be the text of a --webhook-secret-file, in base64");
}

/** Returns the body of a `SignedRequest`. @param {any} request */
async function textOf(request) {
  const { body } = request;
  if (typeof body === "string") return body;
  const decoder = new TextDecoder();
  if (ArrayBuffer.isView(body) || body instanceof ArrayBuffer) return decoder.decode(body);
  if (body === null) return "";
  const chunks = [body, request].find((stream) => stream?.[Symbol.asyncIterator]);
  if (!chunks || request.bodyUsed || request.readableEnded) {
    throw new RingpostError("bad_request", "the signature needs the body as it came: let no JSON parser read it first");
  }
  let [text, bytes] = ["", 0];
  try {
    for await (const chunk of chunks) {
      bytes += chunk.length;
      if (bytes > BODY_BYTES_MAX) break;
      text += typeof chunk === "string" ? chunk : decoder.decode(chunk, { stream: true });
    }
  } catch (cause) {
    // Any stranger can hang up. That must not pass a handler that catches `unauthorized`.
    throw Object.assign(refused("its body has broken off"), { cause });
  }
  if (bytes > BODY_BYTES_MAX) throw refused("it is too large");
  return text + decoder.decode();
}
