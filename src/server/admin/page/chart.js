// Line charts of the last 15 minutes. They share one cursor, which the pointer or the arrow keys move.

import { make, svg, tint } from "./dom.js";
import { STEP_MS, WINDOW_MS } from "./stats.js";
import { card, clock, NONE, update } from "./widgets.js";

/** A value for each step; NaN leaves a gap. Without a hue, the name is that of a node. @typedef {{ name: string, values: number[], hue?: number }} Series */

const LAST = WINDOW_MS / STEP_MS;
const TICK_MS = 3 * 60_000;
/** In pixels. */
const [HEIGHT, TOP, BOTTOM, LEFT, RIGHT] = [150, 8, 128, 56, 16];
/** Steps by key. @type {Record<string, number>} */
const MOVES = { ArrowLeft: -1, ArrowDown: -1, ArrowRight: 1, ArrowUp: 1, PageDown: -12, PageUp: 12, Home: -LAST, End: LAST };

export class Chart {
  /** @type {Chart[]} */
  static #all = [];
  /** The step whose values the legends show in place of the last ones. @type {number | undefined} */
  static #cursor;

  #drawing = svg("g", {});
  #marks = svg("g", {});
  #plot = make("div", "plot", svg("svg", { height: HEIGHT, "aria-hidden": "true" }, this.#drawing, this.#marks));
  #legend = make("p", "legend");
  /** @type {Series[]} */
  #series = [];
  #end = 0;
  #width = 0;
  #top = 1;
  #format;
  #topMin;
  #floor;

  /**
   * @param {string} title @param {string} note @param {(value: number) => string} format
   * @param {number} topMin the axis reaches at least this value, so that noise looks small
   * @param {number} floor if not 0, the axis begins here and is logarithmic, so that one peak does not flatten the rest
   */
  constructor(title, note, format, topMin, floor = 0) {
    this.#format = format;
    this.#topMin = topMin;
    this.#floor = floor;
    this.element = card(title, note, this.#plot, this.#legend);
    // As a slider, it has screen readers announce the values at the cursor.
    const plot = Object.assign(this.#plot, { tabIndex: 0, role: "slider", ariaLabel: title, ariaValueMax: String(LAST) });
    plot.onpointerdown = plot.onpointermove = ({ clientX }) => Chart.#point((LAST * (clientX - plot.getBoundingClientRect().x - LEFT)) / this.#width);
    plot.onpointerleave = plot.onblur = () => Chart.#point(undefined);
    plot.onkeydown = (event) => {
      if (!MOVES[event.key] || event.altKey || event.metaKey || event.ctrlKey) return;
      event.preventDefault();
      Chart.#point((Chart.#cursor ?? LAST) + MOVES[event.key]);
    };
    new ResizeObserver(() => this.draw(this.#end, this.#series)).observe(plot);
    Chart.#all.push(this);
  }

  /** @param {number | undefined} step */
  static #point(step) {
    Chart.#cursor = step && Math.max(0, Math.min(LAST, Math.round(step)));
    for (const chart of Chart.#all) chart.#drawCursor();
  }

  /** @param {number} end the time of the last step @param {Series[]} series */
  draw(end, series) {
    [this.#end, this.#series, this.#width] = [end, series, this.#plot.clientWidth - LEFT - RIGHT];
    if (!end || this.#width <= 0) return;
    const highest = Math.max(this.#topMin, ...series.flatMap(({ values }) => values.filter(Number.isFinite)));
    const levels = this.#floor ? powersUpTo(highest, this.#floor) : levelsUpTo(highest);
    this.#top = Math.max(...levels);
    const axes = levels.flatMap((level) => [
      svg("line", { x1: LEFT, x2: this.#x(LAST), y1: this.#y(level), y2: this.#y(level) }),
      svg("text", { x: LEFT - 6, y: this.#y(level) + 4, "text-anchor": "end" }, level ? this.#format(level) : "0"),
    ]);
    for (let age = end % TICK_MS; age <= WINDOW_MS; age += TICK_MS) {
      axes.push(svg("text", { x: this.#x(LAST - age / STEP_MS), y: BOTTOM + 16, "text-anchor": "middle" }, clock(end - age).slice(0, 5)));
    }
    this.#drawing.replaceChildren(...axes, ...series.map((it) => colour(this.#curve(it.values), it)));
    this.#drawCursor();
  }

  #x = (/** @type {number} */ step) => LEFT + (this.#width * step) / LAST;
  #y = (/** @type {number} */ value) => BOTTOM - ((BOTTOM - TOP) * this.#scale(value)) / this.#scale(this.#top);
  #scale = (/** @type {number} */ value) => (this.#floor ? Math.max(0, Math.log10(value / this.#floor)) : value);

  /** @param {number[]} values */
  #curve(values) {
    let [curve, area] = ["", ""];
    for (const [step, value] of values.entries()) {
      if (!Number.isFinite(value)) continue;
      const [x, y] = [this.#x(step).toFixed(1), this.#y(value).toFixed(1)];
      const [begins, ends] = [!Number.isFinite(values[step - 1]), !Number.isFinite(values[step + 1])];
      curve += `${begins ? `M${x} ${y}` : ""}L${x} ${y}`;
      area += `${begins ? `M${x} ${BOTTOM}` : ""}L${x} ${y}${ends ? `V${BOTTOM}Z` : ""}`;
    }
    return svg("g", {}, svg("path", { class: "area", d: area }), svg("path", { class: "curve", d: curve }));
  }

  #drawCursor() {
    const step = Chart.#cursor ?? LAST;
    const [x, time] = [this.#x(step), clock(this.#end - (LAST - step) * STEP_MS)];
    const present = this.#series.filter(({ values }) => Number.isFinite(values[step]));
    const entries = this.#series.map((it) => {
      const value = present.includes(it) ? this.#format(it.values[step]) : NONE;
      return colour(make("span", "swatch", `${it.name} `, make("b", "", value)), it);
    });
    this.#plot.ariaValueNow = String(step);
    this.#plot.ariaValueText = [time, ...entries.map((it) => it.textContent)].join(", ");
    update(this.#legend, ...entries);
    const dots = present.map((it) => colour(svg("g", {}, svg("circle", { cx: x, cy: this.#y(it.values[step]), r: 3.5 })), it));
    const line = svg("line", { class: "cursor", x1: x, x2: x, y1: TOP, y2: BOTTOM });
    const side = step < LAST / 2 ? { x: x + 6, "text-anchor": "start" } : { x: x - 6, "text-anchor": "end" };
    const label = svg("text", { class: "time", y: TOP + 12, ...side }, time);
    this.#marks.replaceChildren(...(Chart.#cursor === undefined ? [] : [line, ...dots, label]));
  }
}

/** Returns up to five round values, from 0 to `highest` or more. @param {number} highest */
function levelsUpTo(highest) {
  const unit = 10 ** Math.floor(Math.log10(highest / 4));
  const distance = unit * ([1, 2, 5].find((factor) => 4 * factor * unit >= highest) ?? 10);
  return Array.from({ length: Math.ceil(highest / distance) + 1 }, (_, index) => index * distance);
}

/** @param {number} highest @param {number} floor */
function powersUpTo(highest, floor) {
  return Array.from({ length: Math.ceil(Math.log10(highest / floor)) + 1 }, (_, power) => floor * 10 ** power);
}

/** @param {HTMLElement | SVGElement} element @param {Series} series */
function colour(element, { name, hue }) {
  if (hue === undefined) tint(element, name);
  else element.style.setProperty("--hue", String(hue));
  return element;
}
