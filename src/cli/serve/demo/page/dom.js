// DOM helpers for the demo page.

import { byId, make, tint, write } from "../../../../serve/admin/page/dom.js";

export { byId, make, percent, point, svg, tint, write } from "../../../../serve/admin/page/dom.js";

/**
 * @param {Element} root
 * @param {string} selector
 * @returns {any} the element, which must exist
 */
export const find = (root, selector) => root.querySelector(selector);

/**
 * Clones the root element of a `<template>`.
 * @param {string} id
 * @returns {HTMLElement}
 */
export const cloneTemplate = (id) => byId(id).content.firstElementChild.cloneNode(true);

/**
 * Enables or disables a button. Uses `aria-disabled`, because `disabled` would drop keyboard focus.
 * @param {Element} button
 * @param {boolean} enabled
 */
export const setEnabled = (button, enabled) => button.setAttribute("aria-disabled", String(!enabled));

/** @param {Element} button */
export const isEnabled = (button) => button.getAttribute("aria-disabled") !== "true";

/**
 * Announces `text` to screen readers, replacing any previous announcement.
 * @param {string} text
 */
export const announce = (text) => write(byId("announcement"), text);

/** Returns the Unix time in milliseconds, with sub-millisecond precision. */
export const now = () => performance.timeOrigin + performance.now();

/** @param {number} ms */
export function duration(ms) {
  if (ms >= 1000) return `${(ms / 1000).toFixed(1)} s`;
  return `${ms < 10 ? ms.toFixed(1) : Math.round(ms)} ms`;
}

/**
 * Sets the children of `parent`. Elements that are already in place are not moved, so they keep
 * focus.
 * @param {Element} parent
 * @param {Element[]} children
 */
export function setChildren(parent, children) {
  const keep = new Set(children);
  for (const child of [...parent.children]) if (!keep.has(child)) child.remove();
  children.forEach((child, index) => {
    if (parent.children[index] !== child) parent.insertBefore(child, parent.children[index] ?? null);
  });
}

/**
 * Renders a node ID as a chip in the node's color.
 * @param {string} node
 */
export function chip(node) {
  const element = make("span", "chip tinted", node);
  tint(element, node);
  return element;
}
