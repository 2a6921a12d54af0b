// The "Send a test message" form.

import { errorMessage, requestJson } from "./api.js";
import { byId, make } from "./dom.js";
import { update } from "./widgets.js";

/**
 * Binds the form to a user or room until `signal` aborts.
 * @param {Record<string, string>} to
 * @param {AbortSignal} signal
 */
export function bindSendForm(to, signal) {
  /**
   * @param {string} tone
   * @param {string} text
   */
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
      return report("bad", 'The body is not valid JSON. Strings must be quoted: "hello".');
    }
    // `crypto.randomUUID` is only available in secure contexts.
    const id = `test-${crypto.getRandomValues(new BigUint64Array(1))[0].toString(36)}`;
    const head = JSON.stringify({ from: byId("from").value, to, id, qos: Number(byId("stored").checked) });
    isSending = true;
    report("soft", "sending");
    // Splice in the body verbatim, because parsing and reserializing it would round large numbers.
    await requestJson("/v1/send", signal, `${head.slice(0, -1)},"body":${body}}`).then(
      ({ status, replicas }) => report("good", `${status}: ${id}${replicas ? `, ${replicas} ${replicas > 1 ? "replicas" : "replica"}` : ""}`),
      (error) => report("bad", errorMessage(error)),
    );
    isSending = false;
  }

  report("", "");
  byId("send").addEventListener("submit", send, { signal });
}
