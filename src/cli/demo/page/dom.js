// Helpers for the document.

import { byId, make, tint, write } from "../../../server/admin/page/dom.js";

export { byId, make, percent, point, svg, tint, write } from "../../../server/admin/page/dom.js";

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

/**
 * Makes these the children of an element. Those that are in order already are not moved, so they keep the focus.
 * @param {Element} parent @param {Element[]} children
 */
export function arrange(parent, children) {
  const wanted = new Set(children);
  for (const child of [...parent.children]) if (!wanted.has(child)) child.remove();
  children.forEach((child, index) => {
    if (parent.children[index] !== child) parent.insertBefore(child, parent.children[index] ?? null);
  });
}

/** Returns the name of a node in its colour. @param {string} node */
export function chip(node) {
  const element = make("span", "chip tinted", node);
  tint(element, node);
  return element;
}
