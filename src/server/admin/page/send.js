// The form that sends a test message.

import { call, reasonOf } from "./api.js";
import { byId, make } from "./dom.js";
import { update } from "./widgets.js";

/** Lets the form send to a user or a room until `signal` aborts. @param {Record<string, string>} to @param {AbortSignal} signal */
export function offerSending(to, signal) {
  /** @param {string} tone @param {string} text */
  const report = (tone, text) => signal.aborted || update(byId("receipt"), make("span", tone, text));
  let isSending = false;

  /** @param {Event} event */
  async function send(event) {
    event.preventDefault();
    if (isSending) return;
    const body = byId("body").value;
    try {
      JSON.parse(body);
    } catch {
      return report("bad", 'The body is not JSON. A text needs quotes: "hello".');
    }
    // `randomUUID` is missing on pages without TLS.
    const id = `test-${crypto.getRandomValues(new BigUint64Array(1))[0].toString(36)}`;
    const head = JSON.stringify({ from: byId("from").value, to, id, qos: Number(byId("stored").checked) });
    isSending = true;
    report("soft", "sending");
    // The body goes as it was typed, because parsing would round large numbers.
    await call("/v1/send", signal, `${head.slice(0, -1)},"body":${body}}`).then(
      ({ status, copies }) => report("good", `${status}: ${id}${copies ? `, ${copies} ${copies > 1 ? "copies" : "copy"}` : ""}`),
      (error) => report("bad", reasonOf(error)),
    );
    isSending = false;
  }

  report("", "");
  byId("send").addEventListener("submit", send, { signal });
}
