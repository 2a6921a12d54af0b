// Helpers for the document.

import { byId, write } from "../../../admin/page/dom.js";

export { byId, make, percent, point, svg, tint, write } from "../../../admin/page/dom.js";

/** @param {Element} root @param {string} selector @returns {any} the element, which must exist */
export const find = (root, selector) => root.querySelector(selector);

/** Copies the element in a template. @param {string} id @returns {HTMLElement} */
export const copyOf = (id) => byId(id).content.firstElementChild.cloneNode(true);

/** Enables or disables a button. The attribute `disabled` would take the keyboard's focus away. @param {Element} button @param {boolean} can */
export const enable = (button, can) => button.setAttribute("aria-disabled", String(!can));

/** @param {Element} button */
export const isEnabled = (button) => button.getAttribute("aria-disabled") !== "true";

/** Tells screen readers what has happened. Only the newest text counts. @param {string} text */
export const say = (text) => write(byId("said"), text);

/** Milliseconds since the Unix epoch, with a fraction. */
export const now = () => performance.timeOrigin + performance.now();

/** @param {number} ms */
export function duration(ms) {
  if (ms >= 1000) return `${(ms / 1000).toFixed(1)} s`;
  return `${ms < 10 ? ms.toFixed(1) : Math.round(ms)} ms`;
}
