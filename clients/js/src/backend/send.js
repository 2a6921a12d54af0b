// Sends batches of messages, and retries failures without reordering them.

import { errorFromWire, RingpostError } from "../errors.js";
import { isTransient } from "./nodes.js";

/** @import { FailedReceipt, Message, Receipt, SendOptions } from "../../backend.d.ts" */
/** @import { Nodes } from "./nodes.js" */

const MESSAGES_MAX = 1000;

/** A message to a single recipient, and its outcome so far. */
class Outgoing {
  /** @type {Receipt | RingpostError | undefined} */
  outcome;
  /**
   * The preceding message to the same recipient.
   * @type {Outgoing | undefined}
   */
  previous;
  /** Whether every failed attempt is known to have had no effect. */
  #definite = true;
  #isStored;
  #isForUser;

  /** @param {Message} message */
  constructor(message) {
    this.id = message.id;
    this.json = JSON.stringify(message);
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

  /**
   * Fails this message if its predecessor hit a full inbox, so that the caller can retry both in
   * order.
   */
  holdBackIfBlocked() {
    const blocker = this.previous?.outcome;
    if (blocker instanceof RingpostError && blocker.code === "inbox_full") {
      const message = "not sent, because an earlier message to this recipient must be retried";
      this.fail(errorFromWire({ code: blocker.code, message, retry: true }));
    }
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
    for (const round of rounds(all)) {
      for (const message of round) message.holdBackIfBlocked();
      await nodes.withRetries(options, (request) => attempt(request, round, options));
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

/**
 * Splits messages into rounds of at most one message per recipient, regardless of sender. If a
 * request contained two, the node might reject the first and accept the second, and no retry could
 * restore their order.
 * @param {Outgoing[]} all
 */
function rounds(all) {
  /** @type {Outgoing[][]} */
  const rounds = [];
  /** @type {Map<string, Outgoing[]>} */
  const queues = new Map();
  for (const message of all) {
    const queue = queues.get(message.recipient) ?? [];
    queues.set(message.recipient, queue);
    message.previous = queue.at(-1);
    (rounds[queue.length] ??= []).push(message);
    queue.push(message);
  }
  return rounds;
}

/**
 * Sends the messages that are due. Throws if the request fails, or if some need another attempt.
 * @param {(call: import("./nodes.js").Call) => Promise<any>} request
 * @param {Outgoing[]} round
 * @param {SendOptions} options
 */
async function attempt(request, round, { traceparent }) {
  const due = round.filter(({ isDue }) => isDue);
  if (due.length === 0) return;
  const body = `[${due.map(({ json }) => json).join(",")}]`;
  const receipts = await request({
    method: "POST",
    path: "/v1/send",
    headers: { traceparent },
    body,
  }).catch((error) => {
    for (const message of due) message.fail(error);
    throw error;
  });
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
  const retryAfterMs = Math.max(...errors.map((error) => error.retryAfterMs ?? 0)) || undefined;
  const definite = errors.every((error) => error.definite);
  throw new RingpostError(errors[0].code, errors[0].message, {
    retry: true,
    retryAfterMs,
    definite,
  });
}
