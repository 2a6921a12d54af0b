// Sends batches of messages, and retries failures without reordering them.

import { errorFromWire, RingpostError } from "../errors.js";
import { isTransient } from "./nodes.js";

/** @import { FailedReceipt, Message, Receipt, SendOptions } from "../../backend.d.ts" */
/** @import { Nodes } from "./nodes.js" */

const MESSAGES_MAX = 1000;
/** A larger batch takes several requests. This is nginx's default limit, and below a node's. */
const REQUEST_BYTES_MAX = 1024 * 1024;

/** A message to a single recipient, and its outcome so far. */
class Outgoing {
  /** @type {Receipt | RingpostError | undefined} */
  outcome;
  /** Whether every failed attempt is known to have had no effect. */
  #definite = true;
  #isStored;
  #isForUser;

  /** @param {Message} message */
  constructor(message) {
    this.id = message.id;
    this.json = JSON.stringify(message);
    this.bytes = new TextEncoder().encode(this.json).length;
    const { user, room } = /** @type {any} */ (message.to) ?? {};
    this.recipient = JSON.stringify([user, room]);
    this.#isStored = message.qos !== 0;
    this.#isForUser = message.as_user;
  }

  /**
   * Whether the message should be sent or retried. Nodes cannot deduplicate `qos: 0` messages, so
   * those are retried only after a definite failure. Retrying would defeat a user's rate limit,
   * whose error differs from an overload in that it names no delay.
   */
  get isDue() {
    const { outcome } = this;
    return (
      !outcome ||
      (outcome instanceof RingpostError &&
        isTransient(outcome) &&
        !(this.#isForUser && outcome.code === "rate_limited" && !outcome.retryAfterMs) &&
        (this.#isStored || this.#definite))
    );
  }

  /** @param {RingpostError} error copied, because other messages may share it */
  fail(error) {
    this.#definite &&= error.definite;
    this.outcome = new RingpostError(error.code, error.message, {
      ...error,
      definite: this.#definite,
    });
  }

  /** @returns {Receipt | FailedReceipt} */
  get receipt() {
    const outcome =
      this.outcome ??
      errorFromWire({ code: "unreachable", message: "not sent after a failure", retry: true });
    if (!(outcome instanceof RingpostError)) return outcome;
    const { code, message, retry, retryAfterMs, state, definite } = outcome;
    const error = {
      code: definite ? code : "unknown",
      message,
      retry,
      retry_after_ms: retryAfterMs,
      state,
    };
    return /** @type {FailedReceipt} */ ({ type: "receipt", id: this.id, status: "failed", error });
  }
}

/**
 * Sends one message or a batch. See `Backend.send`.
 * @param {Nodes} nodes
 * @param {Message | readonly Message[]} messages
 * @param {SendOptions} [options]
 * @returns {Promise<any>}
 */
export async function send(nodes, messages, options = {}) {
  const list = [messages].flat();
  const all = list.flatMap((message) => {
    const id = message.id ?? crypto.randomUUID();
    return (recipientsOf(message) ?? [message.to]).map(
      (to) => new Outgoing({ ...message, id, to }),
    );
  });
  if (all.length > MESSAGES_MAX) {
    throw new RingpostError("too_large", `a batch is limited to ${MESSAGES_MAX} messages`);
  }
  try {
    const batch = new Batch(all, options);
    while (all.some(({ isDue }) => isDue)) {
      await nodes.withRetries(options, (request, renew) => batch.attempt(request, renew));
    }
  } catch (error) {
    // After a partial success, return the receipts so that the caller can tell which were accepted.
    const hasSent = all.some(({ receipt }) => receipt.status !== "failed");
    // An earlier request may have arrived, even though this one was rejected.
    if (error instanceof RingpostError) {
      error.definite &&= all.every(
        ({ outcome }) => !(outcome instanceof RingpostError) || outcome.definite,
      );
    }
    if (!hasSent || options.signal?.aborted) throw error;
  }
  if (Array.isArray(messages) || recipientsOf(list[0])) return all.map(({ receipt }) => receipt);
  if (all[0].outcome instanceof RingpostError) throw all[0].outcome;
  return all[0].outcome;
}

/**
 * Expands `to.users` into individual recipients. Unknown fields are kept so that the node rejects
 * them.
 */
function recipientsOf(/** @type {{to: any}} */ { to }) {
  const { users, ...rest } = to ?? {};
  return Array.isArray(users) && !("user" in rest)
    ? users.map((user) => ({ ...rest, user }))
    : undefined;
}

/** Chooses the messages for each request, and records their outcomes. */
class Batch {
  #all;
  #traceparent;

  /**
   * @param {Outgoing[]} all
   * @param {SendOptions} options
   */
  constructor(all, { traceparent }) {
    this.#all = all;
    this.#traceparent = traceparent;
  }

  /**
   * Sends the first messages that are due. Throws if the request fails, or if some of them need
   * another attempt.
   * @param {(call: import("./nodes.js").Call) => Promise<any>} request
   * @param {() => void} renew restarts the timeout
   */
  async attempt(request, renew) {
    const { due, isOrdered } = this.#next();
    if (due.length === 0) return;
    let receipts;
    try {
      receipts = await request({
        method: "POST",
        path: isOrdered ? "/v1/send?ordered=true" : "/v1/send",
        headers: { traceparent: this.#traceparent },
        body: `[${due.map(({ json }) => json).join(",")}]`,
      });
    } catch (/** @type {any} */ error) {
      for (const message of due) message.fail(error);
      throw error;
    }
    for (const [index, message] of due.entries()) {
      const receipt = receipts?.[index];
      if (receipt?.status && receipt.status !== "failed") {
        message.outcome = receipt;
      } else {
        message.fail(
          errorFromWire(receipt?.error ?? { message: "the response contains no receipt" }),
        );
      }
    }
    const errors = due.flatMap(({ isDue, outcome }) =>
      isDue && outcome instanceof RingpostError ? [outcome] : [],
    );
    if (errors.length === 0) return;
    if (errors.length < due.length) renew();
    const retryAfterMs = Math.max(...errors.map((error) => error.retryAfterMs ?? 0)) || undefined;
    const definite = errors.every((error) => error.definite);
    throw new RingpostError(errors[0].code, errors[0].message, {
      retry: true,
      retryAfterMs,
      definite,
    });
  }

  /**
   * Returns the messages for the next request, and whether a recipient has several. Fails those
   * that follow a full inbox, so that the caller can retry them in order.
   */
  #next() {
    const due = [];
    const [recipients, full] = [new Set(), new Set()];
    let bytes = 1;
    for (const message of this.#all) {
      const { recipient, outcome, isDue } = message;
      if (outcome instanceof RingpostError && outcome.code === "inbox_full") full.add(recipient);
      if (!isDue) continue;
      if (full.has(recipient)) {
        const text = "not sent, because an earlier message to this recipient must be retried";
        message.fail(errorFromWire({ code: "inbox_full", message: text, retry: true }));
      } else {
        bytes += message.bytes + 1;
        if (bytes > REQUEST_BYTES_MAX && due.length > 0) break;
        due.push(message);
        recipients.add(recipient);
      }
    }
    return { due, isOrdered: recipients.size < due.length };
  }
}
