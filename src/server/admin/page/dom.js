// Elements, points on circles, number formats and the colours of nodes, for the dashboard and the demo page.

/** @param {string} id @returns {any} the element, which must exist */
export const byId = (id) => document.getElementById(id);

/**
 * Creates an element with a class and a content.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag @param {string} [name] @param {(Node | string)[]} content
 */
export function make(tag, name = "", ...content) {
  const element = document.createElement(tag);
  element.className = name;
  element.append(...content);
  return element;
}

/** @param {string} tag @param {Record<string, string | number>} attributes @param {(Node | string)[]} content */
export function svg(tag, attributes, ...content) {
  const element = /** @type {SVGElement} */ (document.createElementNS("http://www.w3.org/2000/svg", tag));
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  element.append(...content);
  return element;
}

/** Returns a point on a circle around 0. `turn` goes clockwise from 0, at the top, to 1. @param {number} radius @param {number} turn */
export function point(radius, turn) {
  const angle = turn * 2 * Math.PI;
  return { x: radius * Math.sin(angle), y: -radius * Math.cos(angle) };
}

/**
 * Sets the content of an element only if its text changes, so that selections stay and screen readers are not disturbed.
 * @param {Element} element @param {(Element | string)[]} content
 */
export function write(element, ...content) {
  const text = content.map((part) => (typeof part === "string" ? part : part.textContent)).join("");
  if (element.textContent !== text) element.replaceChildren(...content);
}

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

/** @param {number} number */
export const count = (number) => (number < 1e6 ? whole : short).format(number);

/** @param {number} share 0 to 1 */
export const percent = (share) => `${(share * 100).toFixed(1)} %`;

/** Numbers of the nodes' colours, by id. @type {Map<string, number>} */
const colours = new Map();
/** Degrees on the colour wheel between two numbers, which keeps each hue far from the previous ones. */
const GOLDEN_ANGLE = 137.508;

/**
 * Gives an element the colour of a node, or none. The number at the end of an id chooses the colour, so that n2 looks the same
 * on every page and after a reload. If another node has that colour, the next free one is taken.
 * @param {HTMLElement | SVGElement} element @param {string} [id]
 */
export function tint(element, id) {
  element.classList.toggle("untinted", !id);
  if (!id) return;
  let number = colours.get(id) ?? Number(/\d+$/.exec(id)?.[0] ?? 0);
  while (!colours.has(id) && [...colours.values()].includes(number)) number += 1;
  colours.set(id, number);
  element.style.setProperty("--hue", ((107.5 + number * GOLDEN_ANGLE) % 360).toFixed(1));
}
