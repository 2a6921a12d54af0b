// DOM helpers, number formatting and node colors, shared by the dashboard and the demo page.

/**
 * @param {string} id
 * @returns {any} the element, which must exist
 */
export const byId = (id) => document.getElementById(id);

/**
 * Creates an element with the given class and children.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag
 * @param {string} [className]
 * @param {(Node | string)[]} content
 */
export function make(tag, className = "", ...content) {
  const element = document.createElement(tag);
  element.className = className;
  element.append(...content);
  return element;
}

/**
 * @param {string} tag
 * @param {Record<string, string | number>} attributes
 * @param {(Node | string)[]} content
 */
export function svg(tag, attributes, ...content) {
  const element = /** @type {SVGElement} */ (document.createElementNS("http://www.w3.org/2000/svg", tag));
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  element.append(...content);
  return element;
}

/**
 * Returns a point on a circle centered on the origin.
 * @param {number} radius
 * @param {number} turn fraction of a full turn, clockwise from the top
 */
export function point(radius, turn) {
  const angle = turn * 2 * Math.PI;
  return { x: radius * Math.sin(angle), y: -radius * Math.cos(angle) };
}

/**
 * Replaces an element's children only if the text changes. This preserves the selection and avoids
 * redundant screen reader announcements.
 * @param {Element} element
 * @param {(Element | string)[]} content
 */
export function write(element, ...content) {
  const text = content.map((part) => (typeof part === "string" ? part : part.textContent)).join("");
  if (element.textContent !== text) element.replaceChildren(...content);
}

const integerFormat = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const compactFormat = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

/** @param {number} number */
export const count = (number) => (number < 1e6 ? integerFormat : compactFormat).format(number);

/** @param {number} share 0 to 1 */
export const percent = (share) => `${(share * 100).toFixed(1)}%`;

/**
 * The color index assigned to each node ID.
 * @type {Map<string, number>}
 */
const colorIndexes = new Map();
/**
 * Hue step between consecutive color indexes, in degrees. It keeps each hue far from earlier ones.
 */
const GOLDEN_ANGLE = 137.508;

/**
 * Applies a node's color to an element, or removes the color if `id` is absent.
 *
 * The color is derived from the ID's numeric suffix, so `n2` looks the same on every page and
 * across reloads. If that color is taken, the next free one is used.
 * @param {HTMLElement | SVGElement} element
 * @param {string} [id]
 */
export function tint(element, id) {
  element.classList.toggle("untinted", !id);
  if (!id) return;
  let number = colorIndexes.get(id) ?? Number(/\d+$/.exec(id)?.[0] ?? 0);
  while (!colorIndexes.has(id) && [...colorIndexes.values()].includes(number)) number += 1;
  colorIndexes.set(id, number);
  element.style.setProperty("--hue", ((107.5 + number * GOLDEN_ANGLE) % 360).toFixed(1));
}
