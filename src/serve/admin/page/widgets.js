// Building blocks for the views: value formatters, links, totals and tables. Names and message
// bodies are untrusted, and are only ever inserted as text nodes.

import { count, make, tint } from "./dom.js";

/** @typedef {Node | string} Content */
/**
 * A table column: its heading, a function that renders a cell, and an optional CSS class.
 * @template T
 * @typedef {[string, (row: T) => Content | undefined, string?]} Column
 */

export const NONE = "–";
export const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 }).format;
export const clock = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" }).format;

/** @param {number} perSecond */
export const rate = (perSecond) => `${compact(perSecond)}/s`;

/** @param {number} amount */
export function bytes(amount) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, amount * 1.024)) / 10));
  return `${compact(amount / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} ms */
export const duration = (ms) => (ms < 1000 ? `${compact(ms)} ms` : `${compact(ms / 1000)} s`);

/**
 * Formats a timestamp in local time, omitting the date if it is today.
 * @param {number} [unixMs]
 */
export function timestamp(unixMs) {
  if (!unixMs) return NONE;
  const date = new Date(unixMs);
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? clock(date) : date.toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "medium" });
}

/**
 * Returns "N of M" if a list is truncated, or an empty string otherwise.
 * @param {unknown[]} shown
 * @param {number} total
 */
export const truncationNote = (shown, total) => (shown.length < total ? `${count(shown.length)} of ${count(total)}` : "");

/**
 * Returns the URL fragment for a view.
 * @param {string} kind "user", "room" or "rooms"
 * @param {string} name
 */
export const viewHash = (kind, name) => `#${new URLSearchParams({ [kind]: name })}`;

/**
 * @param {"user" | "room"} kind
 * @param {string} name
 */
export const link = (kind, name) => Object.assign(make("a", "", name), { href: viewHash(kind, name), dir: "auto" });

/**
 * @param {"user" | "room"} kind
 * @param {string[]} names
 */
export const links = (kind, names) => make("span", "", ...names.flatMap((name) => [", ", link(kind, name)]).slice(1));

/**
 * Renders a node ID with its color swatch.
 * @param {string} [id]
 */
export function nodeName(id) {
  const name = make("span", id && "swatch", id ?? NONE);
  tint(name, id);
  return name;
}

/**
 * @param {HTMLElement} element
 * @param {string} tone a CSS class
 * @param {string} text
 */
export function setState(element, tone, text) {
  element.className = `state ${tone}`;
  update(element, text);
}

/** @param {[name: string, value: Content, tone?: string][]} entries */
export function totals(entries) {
  return make("dl", "totals", ...entries.map(([name, value, tone]) => make("div", "card", make("dt", "", name), make("dd", tone, value))));
}

/**
 * @param {string} title
 * @param {string} note
 * @param {Content[]} content
 */
export function card(title, note, ...content) {
  return make("section", "card", make("header", "", make("h2", "", title), make("p", "soft", note)), ...content);
}

/**
 * Returns a card with a scrollable, keyboard-focusable body.
 * @param {string} title
 * @param {string} note
 * @param {Content} content
 */
export function panel(title, note, content) {
  return card(title, note, Object.assign(make("div", "scroll", content), { tabIndex: 0, role: "region", ariaLabel: title }));
}

/**
 * @template T
 * @param {T[]} rows
 * @param {Column<T>[]} columns
 * @param {string} emptyText
 * @param {(row: T) => string} groupOf returns the group heading for a row
 */
export function table(rows, columns, emptyText = "None.", groupOf = () => "") {
  if (rows.length === 0) return make("p", "soft", emptyText);
  const head = make("tr", "", ...columns.map(([name, , style]) => Object.assign(make("th", style, name), { scope: "col" })));
  /** @type {Map<string, HTMLElement>} */
  const groups = new Map();
  for (const row of rows) {
    const name = groupOf(row);
    const group = groups.get(name) ?? make("tbody");
    if (name && !groups.has(name)) group.append(make("tr", "", Object.assign(make("th", "", name), { scope: "rowgroup", colSpan: columns.length })));
    group.append(make("tr", "", ...columns.map(([, cell, style]) => make("td", style, cell(row) || NONE))));
    groups.set(name, group);
  }
  return make("table", "", make("thead", "", head), ...groups.values());
}

/**
 * Patches an element's children in place, so that focus, selection and scroll position survive a
 * refresh.
 * @param {Element} element
 * @param {Content[]} content
 */
export function update(element, ...content) {
  const focused = element.querySelector("a:focus");
  patch(element, make("div", "", ...content));
  if (!focused || focused.isConnected) return;
  // The focused link was replaced. Restore focus if it has only moved to another row.
  [...element.querySelectorAll("a")].find((it) => it.isEqualNode(focused))?.focus({ preventScroll: true });
}

/**
 * @param {Node} parent
 * @param {Node} source
 */
function patch(parent, source) {
  const [current, desired] = [[...parent.childNodes], [...source.childNodes]];
  for (const [index, node] of desired.entries()) {
    const old = current[index];
    if (!old) parent.appendChild(node);
    else if (old.isEqualNode(node)) continue;
    else if (old.cloneNode().isEqualNode(node.cloneNode())) patch(old, node);
    else old.replaceWith(node);
  }
  for (const old of current.slice(desired.length)) old.remove();
}
