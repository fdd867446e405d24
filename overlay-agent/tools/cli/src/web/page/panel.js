// The building blocks of the details panel.

/** @import * as api from "./api.d.ts" */
/** @import { Content } from "./vnode.d.ts" */

import { h } from "./dom.js";
import { formatPercent } from "./format.js";

/** Maximum number of items shown in each list of the details panel. */
export const MAX_LIST_ITEMS = 8;

/** @type {(name: string, tone: string, note: string) => Content} */
export const title = (name, tone, note) => [h("h2", { class: `tone ${tone}` }, name), h("p", { class: "faint" }, note)];

/** @type {(value: number | null, note: string) => Content} */
export const meter = (
  value,
  note,
) => [h("meter", { min: 0, max: 100, high: 80, optimum: 0, value }), formatPercent(value), note];

/** @param {Record<string, Content>} all Values by label. Entries with an empty value are omitted. */
export function propertyList(all) {
  const present = Object.entries(all).filter(([, value]) => value);
  return h("dl", {}, present.map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]));
}

/**
 * @param {string} name
 * @param {Content[]} items
 * @param {number} others Number of additional items that the agent omitted from `items`.
 * @param {number} limit
 */
export function section(name, items, others = 0, limit = MAX_LIST_ITEMS) {
  const more = Math.max(0, items.length - limit) + others;
  return items.length > 0 && h(
    "section",
    { key: name },
    h("h3", {}, name),
    h(
      "ul",
      {},
      items.slice(0, limit),
      more > 0 && h("li", { class: "faint" }, `and ${more.toLocaleString("en")} more`),
    ),
  );
}

/**
 * @param {api.Problem[]} problems
 * @param {boolean} showsPlaceholder Whether to show "None." instead of omitting an empty section.
 */
export function problemSection(problems, showsPlaceholder = true) {
  const items = problems.map(problemItem);
  return section("Problems", items.length || !showsPlaceholder ? items : [h("li", { class: "faint" }, "None.")]);
}

/** @param {api.Problem} problem */
export function problemItem({ severity, message, remedy }) {
  const highlightCode = (/** @type {string} */ text) =>
    text.split("`").map((part, number) => number % 2 ? h("code", {}, part) : part);
  return h(
    "li",
    { class: `advice ${severity === "warning" ? "warning" : "bad"}` },
    h("strong", {}, highlightCode(message)),
    remedy && h("p", {}, highlightCode(remedy)),
  );
}

/**
 * @param {string | null} select
 * @param {Content} name
 * @param {string} value
 * @param {string} [note]
 */
export function listItem(select, name, value, note) {
  return h(
    "li",
    { key: select, class: "item" },
    select ? h("button", { type: "button", "data-select": select }, name) : h("span", {}, name),
    h("span", { class: "figure" }, value),
    note && h("span", { class: "faint" }, note),
  );
}

/**
 * Renders a row of buttons, each of which sets one field of the view state.
 * @param {string} field
 * @param {string} label
 * @param {Record<string, string>} choices The label of each value.
 * @param {string} current
 */
export function choiceButtons(field, label, choices, current) {
  const button = (/** @type {[string, string]} */ [value, text]) =>
    h("button", { type: "button", [`data-${field}`]: value, "aria-pressed": `${value === current}` }, text);
  return h("span", { class: "choices", role: "group", "aria-label": label }, Object.entries(choices).map(button));
}
