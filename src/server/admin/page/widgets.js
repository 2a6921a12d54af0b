// What all views are made of: formatted values, links, totals and tables. Names and bodies only ever become text nodes.

import { count, make, tint } from "./dom.js";

/** @typedef {Node | string} Content */
/** A heading, the content for a row, and a class. @template T @typedef {[string, (row: T) => Content | undefined, string?]} Column */

export const NONE = "–";
export const brief = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 }).format;
export const clock = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" }).format;

/** @param {number} perSecond */
export const rate = (perSecond) => `${brief(perSecond)}/s`;

/** @param {number} amount */
export function bytes(amount) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, amount * 1.024)) / 10));
  return `${brief(amount / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} ms */
export const duration = (ms) => (ms < 1000 ? `${brief(ms)} ms` : `${brief(ms / 1000)} s`);

/** Returns the local time, with the date unless it is today. @param {number} [unixMs] */
export function moment(unixMs) {
  if (!unixMs) return NONE;
  const date = new Date(unixMs);
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? clock(date) : date.toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "medium" });
}

/** Returns a note if a list is incomplete. @param {unknown[]} shown @param {number} total */
export const partOf = (shown, total) => (shown.length < total ? `${count(shown.length)} of ${count(total)}` : "");

/** Returns the address of a view. @param {string} kind "user" or "room" @param {string} name */
export const addressOf = (kind, name) => `#${new URLSearchParams({ [kind]: name })}`;

/** @param {"user" | "room"} kind @param {string} name */
export const link = (kind, name) => Object.assign(make("a", "", name), { href: addressOf(kind, name), dir: "auto" });

/** @param {"user" | "room"} kind @param {string[]} names */
export const links = (kind, names) => make("span", "", ...names.flatMap((name) => [", ", link(kind, name)]).slice(1));

/** Returns a node's id with its colour. @param {string} [id] */
export function nodeName(id) {
  const name = make("span", id && "swatch", id ?? NONE);
  tint(name, id);
  return name;
}

/** @param {HTMLElement} element @param {string} tone a class @param {string} text */
export function setState(element, tone, text) {
  element.className = `state ${tone}`;
  update(element, text);
}

/** @param {[name: string, value: Content, tone?: string][]} entries */
export function totals(entries) {
  return make("dl", "totals", ...entries.map(([name, value, tone]) => make("div", "card", make("dt", "", name), make("dd", tone, value))));
}

/** @param {string} title @param {string} note @param {Content[]} content */
export function card(title, note, ...content) {
  return make("section", "card", make("header", "", make("h2", "", title), make("p", "soft", note)), ...content);
}

/** Returns a card whose content can be scrolled, also by keyboard. @param {string} title @param {string} note @param {Content} content */
export function panel(title, note, content) {
  return card(title, note, Object.assign(make("div", "scroll", content), { tabIndex: 0, role: "region", ariaLabel: title }));
}

/**
 * @template T
 * @param {T[]} rows @param {Column<T>[]} columns @param {string} ifEmpty
 * @param {(row: T) => string} groupOf returns the heading under which a row stands
 */
export function table(rows, columns, ifEmpty = "None.", groupOf = () => "") {
  if (rows.length === 0) return make("p", "soft", ifEmpty);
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
 * Sets the content of an element by changing only what differs, so that focus, selection and scrolling survive a refresh.
 * @param {Element} element @param {Content[]} content
 */
export function update(element, ...content) {
  const focused = element.querySelector("a:focus");
  patch(element, make("div", "", ...content));
  if (!focused || focused.isConnected) return;
  // The link has moved to another row.
  [...element.querySelectorAll("a")].find((it) => it.isEqualNode(focused))?.focus({ preventScroll: true });
}

/** @param {Node} parent @param {Node} model */
function patch(parent, model) {
  const [present, wanted] = [[...parent.childNodes], [...model.childNodes]];
  for (const [index, node] of wanted.entries()) {
    const old = present[index];
    if (!old) parent.appendChild(node);
    else if (old.isEqualNode(node)) continue;
    else if (old.cloneNode().isEqualNode(node.cloneNode())) patch(old, node);
    else old.replaceWith(node);
  }
  for (const old of present.slice(wanted.length)) old.remove();
}
