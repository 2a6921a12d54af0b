// Line charts covering the last 15 minutes. All charts share one cursor, which is moved with the
// pointer or the arrow keys.

import { make, svg, tint } from "./dom.js";
import { STEP_MS, WINDOW_MS } from "./stats.js";
import { card, clock, NONE, update } from "./widgets.js";

/**
 * One value per time step, where NaN leaves a gap. If `hue` is omitted, `name` is a node ID and the
 * series uses that node's color.
 * @typedef {{ name: string, values: number[], hue?: number }} Series
 */

const LAST_STEP = WINDOW_MS / STEP_MS;
const TICK_MS = 3 * 60_000;
/** Plot geometry, in pixels. */
const [HEIGHT, TOP, BOTTOM, LEFT, RIGHT] = [150, 8, 128, 56, 16];
/**
 * How many steps each key moves the cursor.
 * @type {Record<string, number>}
 */
const KEY_STEPS = { ArrowLeft: -1, ArrowDown: -1, ArrowRight: 1, ArrowUp: 1, PageDown: -12, PageUp: 12, Home: -LAST_STEP, End: LAST_STEP };

export class Chart {
  /** @type {Chart[]} */
  static #all = [];
  /**
   * The step under the cursor. When unset, legends show the latest values.
   * @type {number | undefined}
   */
  static #cursor;

  #drawing = svg("g", {});
  #overlay = svg("g", {});
  #plot = make("div", "plot", svg("svg", { height: HEIGHT, "aria-hidden": "true" }, this.#drawing, this.#overlay));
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
   * @param {string} title
   * @param {string} note
   * @param {(value: number) => string} format
   * @param {number} topMin lower bound for the top of the y-axis, so that noise is not magnified
   * @param {number} floor if nonzero, the y-axis is logarithmic and starts at this value, so that a
   *   single spike does not flatten the rest of the chart
   */
  constructor(title, note, format, topMin, floor = 0) {
    this.#format = format;
    this.#topMin = topMin;
    this.#floor = floor;
    this.element = card(title, note, this.#plot, this.#legend);
    // The slider role makes screen readers announce the values under the cursor.
    const plot = Object.assign(this.#plot, { tabIndex: 0, role: "slider", ariaLabel: title, ariaValueMax: String(LAST_STEP) });
    plot.onpointerdown = plot.onpointermove = ({ clientX }) => Chart.#moveCursor((LAST_STEP * (clientX - plot.getBoundingClientRect().x - LEFT)) / this.#width);
    plot.onpointerleave = plot.onblur = () => Chart.#moveCursor(undefined);
    plot.onkeydown = (event) => {
      if (!KEY_STEPS[event.key] || event.altKey || event.metaKey || event.ctrlKey) return;
      event.preventDefault();
      Chart.#moveCursor((Chart.#cursor ?? LAST_STEP) + KEY_STEPS[event.key]);
    };
    new ResizeObserver(() => this.draw(this.#end, this.#series)).observe(plot);
    Chart.#all.push(this);
  }

  /** @param {number | undefined} step */
  static #moveCursor(step) {
    Chart.#cursor = step && Math.max(0, Math.min(LAST_STEP, Math.round(step)));
    for (const chart of Chart.#all) chart.#drawCursor();
  }

  /**
   * @param {number} end timestamp of the last step
   * @param {Series[]} series
   */
  draw(end, series) {
    [this.#end, this.#series, this.#width] = [end, series, this.#plot.clientWidth - LEFT - RIGHT];
    if (!end || this.#width <= 0) return;
    const highest = Math.max(this.#topMin, ...series.flatMap(({ values }) => values.filter(Number.isFinite)));
    const ticks = this.#floor ? logTicks(highest, this.#floor) : linearTicks(highest);
    this.#top = Math.max(...ticks);
    const axes = ticks.flatMap((tick) => [
      svg("line", { x1: LEFT, x2: this.#x(LAST_STEP), y1: this.#y(tick), y2: this.#y(tick) }),
      svg("text", { x: LEFT - 6, y: this.#y(tick) + 4, "text-anchor": "end" }, tick ? this.#format(tick) : "0"),
    ]);
    for (let age = end % TICK_MS; age <= WINDOW_MS; age += TICK_MS) {
      axes.push(svg("text", { x: this.#x(LAST_STEP - age / STEP_MS), y: BOTTOM + 16, "text-anchor": "middle" }, clock(end - age).slice(0, 5)));
    }
    this.#drawing.replaceChildren(...axes, ...series.map((it) => colorize(this.#curve(it.values), it)));
    this.#drawCursor();
  }

  #x = (/** @type {number} */ step) => LEFT + (this.#width * step) / LAST_STEP;
  #y = (/** @type {number} */ value) => BOTTOM - ((BOTTOM - TOP) * this.#scale(value)) / this.#scale(this.#top);
  #scale = (/** @type {number} */ value) => (this.#floor ? Math.max(0, Math.log10(value / this.#floor)) : value);

  /** @param {number[]} values */
  #curve(values) {
    let [curve, area] = ["", ""];
    for (const [step, value] of values.entries()) {
      if (!Number.isFinite(value)) continue;
      const [x, y] = [this.#x(step).toFixed(1), this.#y(value).toFixed(1)];
      const [startsRun, endsRun] = [!Number.isFinite(values[step - 1]), !Number.isFinite(values[step + 1])];
      curve += `${startsRun ? `M${x} ${y}` : ""}L${x} ${y}`;
      area += `${startsRun ? `M${x} ${BOTTOM}` : ""}L${x} ${y}${endsRun ? `V${BOTTOM}Z` : ""}`;
    }
    return svg("g", {}, svg("path", { class: "area", d: area }), svg("path", { class: "curve", d: curve }));
  }

  #drawCursor() {
    const step = Chart.#cursor ?? LAST_STEP;
    const [x, time] = [this.#x(step), clock(this.#end - (LAST_STEP - step) * STEP_MS)];
    const present = this.#series.filter(({ values }) => Number.isFinite(values[step]));
    const entries = this.#series.map((it) => {
      const value = present.includes(it) ? this.#format(it.values[step]) : NONE;
      return colorize(make("span", "swatch", `${it.name} `, make("b", "", value)), it);
    });
    this.#plot.ariaValueNow = String(step);
    this.#plot.ariaValueText = [time, ...entries.map((it) => it.textContent)].join(", ");
    update(this.#legend, ...entries);
    const dots = present.map((it) => colorize(svg("g", {}, svg("circle", { cx: x, cy: this.#y(it.values[step]), r: 3.5 })), it));
    const line = svg("line", { class: "cursor", x1: x, x2: x, y1: TOP, y2: BOTTOM });
    const side = step < LAST_STEP / 2 ? { x: x + 6, "text-anchor": "start" } : { x: x - 6, "text-anchor": "end" };
    const label = svg("text", { class: "time", y: TOP + 12, ...side }, time);
    this.#overlay.replaceChildren(...(Chart.#cursor === undefined ? [] : [line, ...dots, label]));
  }
}

/**
 * Returns up to five round tick values, from 0 to at least `highest`.
 * @param {number} highest
 */
function linearTicks(highest) {
  const unit = 10 ** Math.floor(Math.log10(highest / 4));
  const spacing = unit * ([1, 2, 5].find((factor) => 4 * factor * unit >= highest) ?? 10);
  return Array.from({ length: Math.ceil(highest / spacing) + 1 }, (_, index) => index * spacing);
}

/**
 * @param {number} highest
 * @param {number} floor
 */
function logTicks(highest, floor) {
  return Array.from({ length: Math.ceil(Math.log10(highest / floor)) + 1 }, (_, power) => floor * 10 ** power);
}

/**
 * @param {HTMLElement | SVGElement} element
 * @param {Series} series
 */
function colorize(element, { name, hue }) {
  if (hue === undefined) tint(element, name);
  else element.style.setProperty("--hue", String(hue));
  return element;
}
