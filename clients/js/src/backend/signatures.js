// Token signing and webhook verification.
//
// Each depends on an optional package that is loaded on first use. The imports use literal names
// inside `try`, so that bundlers include the package if it is installed and tolerate its absence.

import { RingpostError } from "../errors.js";
import { secretsOf } from "../secrets.js";

/** @import * as Api from "../../backend.d.ts" */

/**
 * Bounds what an unauthenticated sender can make us buffer. With default limits, a node's largest
 * request is about 3 MiB.
 */
const BODY_BYTES_MAX = 16 * 1024 * 1024;
const SECRET_BYTES_MIN = 32;
const SIGNED_HEADERS = ["webhook-id", "webhook-timestamp", "webhook-signature"];

/**
 * @param {string} name
 * @param {unknown} cause
 */
const missingPackage = (name, cause) =>
  Object.assign(
    new RingpostError("unsupported", `missing optional dependency: npm install ${name}`),
    { cause },
  );

/** @param {string} reason */
const unauthorized = (reason) => new RingpostError("unauthorized", `request rejected: ${reason}`);

/** @type {typeof Api.signToken} */
export async function signToken(claims, key, { expiresInS = 3600, alg = "HS256", kid } = {}) {
  // A token without `sub` would grant these permissions to an anonymous client.
  if (claims.sub == null) {
    throw new RingpostError("bad_request", "claims must include `sub`, the user ID");
  }
  let jose;
  try {
    jose = await import("jose");
  } catch (cause) {
    throw missingPackage("jose", cause);
  }
  const iat = Math.floor(Date.now() / 1000);
  const token = new jose.SignJWT({ iat, ...claims, exp: Number(claims.exp ?? iat + expiresInS) });
  token.setProtectedHeader({ alg, kid, typ: "JWT" });
  const lines = secretsOf(key);
  if (!alg.startsWith("HS")) return token.sign(await jose.importPKCS8(lines.join("\n"), alg));
  // To a node, a file with control characters is raw bytes, which have no lines or comments.
  const texts = /[\0-\b\v\x0e-\x1f\x7f]/.test(key) ? [key.replace(/[ \t\f\r\n]+$/, "")] : lines;
  const secret = new TextEncoder().encode(texts[0]);
  if (texts.length > 1 || secret.length < SECRET_BYTES_MIN || texts[0].startsWith("-----BEGIN")) {
    throw new RingpostError(
      "bad_request",
      `expected one secret of at least ${SECRET_BYTES_MIN} bytes, or a private key with its alg`,
    );
  }
  return token.sign(secret);
}

/** @type {typeof Api.verifyEvents} */
export async function verifyEvents(request, secrets) {
  const { events } = await verify(request, secrets);
  if (!Array.isArray(events)) throw unauthorized("no events. For callbacks, use verifyCallback");
  return events;
}

/** @type {typeof Api.verifyCallback} */
export async function verifyCallback(request, secrets) {
  const question = await verify(request, secrets);
  if (typeof question.action !== "string") {
    throw unauthorized("no action. For webhooks, use verifyEvents");
  }
  return question;
}

/**
 * Verifies the request's signature and returns its parsed body.
 * @param {any} request
 * @param {Api.Secrets} secrets
 * @returns {Promise<any>}
 */
async function verify(request, secrets) {
  const verifiers = await verifiersOf([secrets].flat());
  const header = (/** @type {string} */ name) =>
    typeof request.headers.get === "function"
      ? request.headers.get(name)
      : Object.entries(request.headers).find(([key]) => key.toLowerCase() === name)?.[1];
  const headers = Object.fromEntries(
    SIGNED_HEADERS.map((name) => [name, String(header(name) ?? "")]),
  );
  if (Object.values(headers).includes("")) throw unauthorized("missing signature");
  const body = await readBody(request);
  let reason = "";
  for (const verifier of verifiers) {
    try {
      return verifier.verify(body, headers) ?? {};
    } catch (error) {
      reason = /** @type {Error} */ (error).message;
    }
  }
  throw unauthorized(reason);
}

/** @param {string[]} secrets */
async function verifiersOf(secrets) {
  let library;
  try {
    library = await import("standardwebhooks");
  } catch (cause) {
    throw missingPackage("standardwebhooks", cause);
  }
  try {
    const keys = secrets.map(webhookKeyOf);
    if (keys.length > 0 && keys.every(Boolean)) return keys.map((key) => new library.Webhook(key));
  } catch {
    // Discard the original error, which might contain the secret.
  }
  throw new RingpostError(
    "bad_request",
    "each secret must be the base64 contents of a --webhook-secret-file",
  );
}

/**
 * Returns a file's secret as padded base64, or an empty string unless it has exactly one. Several
 * lines are one secret only if they are wrapped as `openssl` or `base64` does it.
 * @param {string} file
 */
function webhookKeyOf(file) {
  const lines = secretsOf(file).map((line, index) => (index ? line : line.replace(/^whsec_/, "")));
  const last = lines.pop() ?? "";
  const fits = (/** @type {number} */ width) =>
    last.length < width && lines.every(({ length }) => length === width);
  return !lines.length || fits(64) || fits(76) ? btoa(atob(lines.join("") + last)) : "";
}

/**
 * Reads the raw body of a `SignedRequest`.
 * @param {any} request
 */
async function readBody(request) {
  const { body } = request;
  if (typeof body === "string") return body;
  const decoder = new TextDecoder();
  if (ArrayBuffer.isView(body) || body instanceof ArrayBuffer) return decoder.decode(body);
  if (body === null) return "";
  const chunks = [body, request].find((stream) => stream?.[Symbol.asyncIterator]);
  if (!chunks || request.bodyUsed || request.readableEnded) {
    throw new RingpostError(
      "bad_request",
      "signature verification requires the raw body: verify before any JSON parser reads it",
    );
  }
  let text = "";
  let bytes = 0;
  try {
    for await (const chunk of chunks) {
      bytes += chunk.length;
      if (bytes > BODY_BYTES_MAX) break;
      text += typeof chunk === "string" ? chunk : decoder.decode(chunk, { stream: true });
    }
  } catch (cause) {
    // Anyone can disconnect mid-request, so this must not escape a handler that only catches
    // `unauthorized`.
    throw Object.assign(unauthorized("incomplete body"), { cause });
  }
  if (bytes > BODY_BYTES_MAX) throw unauthorized("body too large");
  return text + decoder.decode();
}
