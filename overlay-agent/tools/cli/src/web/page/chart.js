// Renders a time series as an SVG chart, and maps pointer and keyboard input to its intervals.

import { h } from "./dom.js";
import { formatTime } from "./format.js";

/** @typedef {{ name: string, tone: string, values: (number | null)[] }} Series `null` is an interval without data. */

/**
 * @typedef {object} Chart
 * @property {string} name
 * @property {"rate" | "count"} kind Rates are drawn as lines and averaged. Counts are drawn as stacked bars and summed.
 * @property {Series[]} series
 * @property {(value: number) => string} format
 * @property {number} end The end of the last interval, in milliseconds since 1970.
 * @property {number} stepMs
 */

const SIZE = { width: 320, height: 78 };
const PLOT = { left: 68, right: 318, top: 7, bottom: 61 };

/**
 * @param {Chart} chart
 * @param {number | undefined} cursor The interval whose values the caption shows instead of the summary.
 */
export function renderChart(chart, cursor) {
  const { name, kind, series, format, end, stepMs } = chart;
  const count = series[0].values.length;
  const index = cursor === undefined ? undefined : Math.min(cursor, count - 1);
  const heights = series[0].values.map((_, at) => {
    const values = series.map((it) => it.values[at] ?? 0);
    return kind === "rate" ? Math.max(...values) : values.reduce((a, b) => a + b);
  });
  // Rates are in bytes per second, but their axis is labelled in bits.
  const max = kind === "rate" ? roundUp(8 * Math.max(125, ...heights)) / 8 : roundUp(Math.max(1, ...heights));
  const step = (PLOT.right - PLOT.left) / count;
  const x = (/** @type {number} */ at) => (PLOT.left + at * step).toFixed(1);
  const y = (/** @type {number} */ value) => (PLOT.bottom - value / max * (PLOT.bottom - PLOT.top)).toFixed(1);
  const time = (/** @type {number} */ at) => formatTime(end - (count - at) * stepMs);
  const label = (
    /** @type {number} */ x,
    /** @type {number} */ y,
    /** @type {string} */ anchor,
    /** @type {string} */ text,
  ) => h("text", { x, y, "text-anchor": anchor }, text);
  // Each interval is a horizontal segment, so that a single interval between two gaps is visible.
  const line = (/** @type {Series} */ { tone, values }) => {
    const d = values.map((value, at) =>
      value === null ? "" : `${typeof values[at - 1] === "number" ? "L" : "M"}${x(at + 0.3)} ${y(value)}H${x(at + 0.7)}`
    );
    return h("path", { class: `series ${tone}`, d: d.join("") });
  };
  const bars = (/** @type {Series} */ { tone, values }, /** @type {number} */ level) => {
    const d = values.map((value, at) => {
      const base = series.slice(0, level).reduce((sum, it) => sum + (it.values[at] ?? 0), 0);
      // A bar has a minimum height, so that a single failure is visible beside a large burst.
      return value
        ? `M${x(at + 0.1)} ${y(base)}V${y(base + Math.max(value, max / 30))}H${x(at + 0.9)}V${y(base)}z`
        : "";
    });
    return h("path", { class: `bar ${tone}`, d: d.join("") });
  };
  const gaps = series[0].values.map((value, at) =>
    value === null ? `M${x(at)} ${PLOT.top}H${x(at + 1)}V${PLOT.bottom}H${x(at)}z` : ""
  );
  const period = index === undefined ? (kind === "rate" ? "average" : "total") : `${time(index)} to ${time(index + 1)}`;
  const readings = series.map((it) => `${it.name} ${reading(chart, it, index)}`);
  return h(
    "figure",
    { key: name, class: `chart ${kind}` },
    h(
      "figcaption",
      {},
      h("span", { class: "faint" }, `${name}, ${period}`),
      series.map((it, at) => h("span", { class: `tone ${it.tone}` }, readings[at])),
    ),
    h(
      "svg",
      {
        viewBox: `0 0 ${SIZE.width} ${SIZE.height}`,
        tabindex: 0,
        role: "slider",
        "aria-label": name,
        "aria-valuemin": 0,
        "aria-valuemax": count - 1,
        "aria-valuenow": index,
        "aria-valuetext": `${period}: ${readings.join(", ")}`,
      },
      h("path", { class: "gap", d: gaps.join("") }),
      h("path", { class: "grid", d: [0, max / 2, max].map((it) => `M${PLOT.left} ${y(it)}H${PLOT.right}`).join("") }),
      series.map(kind === "rate" ? line : bars),
      index !== undefined && h("path", { class: "cursor", d: `M${x(index + 0.5)} ${PLOT.top}V${PLOT.bottom}` }),
      label(PLOT.left - 5, PLOT.top + 4, "end", format(max)),
      label(PLOT.left - 5, PLOT.bottom + 3, "end", "0"),
      label(PLOT.left, SIZE.height - 3, "start", time(0).slice(0, 5)),
      label((PLOT.left + PLOT.right) / 2, SIZE.height - 3, "middle", time(count / 2).slice(0, 5)),
      label(PLOT.right, SIZE.height - 3, "end", time(count).slice(0, 5)),
    ),
  );
}

/**
 * Formats the value of one interval, or the summary of all intervals that have data.
 * @param {Chart} chart
 * @param {Series} series
 * @param {number | undefined} index
 */
function reading({ kind, format }, { values }, index) {
  const known = (index === undefined ? values : [values[index]]).flatMap((it) => it ?? []);
  if (!known.length) return "no data";
  return format(known.reduce((a, b) => a + b) / (kind === "rate" ? known.length : 1));
}

/**
 * Rounds up to 1, 2 or 5 times a power of ten.
 * @param {number} value
 */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 5].find((it) => it * power >= value) ?? 10);
}

/** @param {Event} event */
function targetChart({ target }) {
  const svg = target instanceof Element ? target.closest(".chart svg") : null;
  return svg && { svg, last: Number(svg.getAttribute("aria-valuemax")) };
}

/**
 * Returns the interval under the pointer, if the pointer is over a chart.
 * @param {PointerEvent} event
 */
export function indexAtPointer(event) {
  const chart = targetChart(event);
  if (!chart) return undefined;
  const { left, width } = chart.svg.getBoundingClientRect();
  const share = ((event.clientX - left) / width * SIZE.width - PLOT.left) / (PLOT.right - PLOT.left);
  return Math.max(0, Math.min(chart.last, Math.floor(share * (chart.last + 1))));
}

/**
 * Returns the interval to which a key moves the cursor, if a chart has the focus and handles the key.
 * @param {KeyboardEvent} event
 */
export function indexAfterKey(event) {
  const chart = targetChart(event);
  if (!chart || event.altKey) return undefined;
  const now = Number(chart.svg.getAttribute("aria-valuenow") ?? chart.last + 1);
  const next = { ArrowLeft: now - 1, ArrowRight: now + 1, Home: 0, End: chart.last }[event.key];
  return next === undefined ? undefined : Math.max(0, Math.min(chart.last, next));
}
