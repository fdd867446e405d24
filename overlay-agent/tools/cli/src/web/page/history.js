// Renders the recent history of the cluster, a host or a container in the details panel.

/** @import * as api from "./api.d.ts" */
/** @import { Cluster } from "./cluster.js" */
/** @import { ViewState } from "./view_state.js" */

import { renderChart } from "./chart.js";
import { h } from "./dom.js";
import { formatRate, formatTime, pluralize } from "./format.js";
import { choiceButtons, listItem, section } from "./panel.js";
import { PERIODS } from "./view_state.js";

const MAX_LISTED_FAILURES = 4;

/**
 * Returns the query string for the history of the selection, or `undefined` if the selection has no history.
 * @param {Cluster | undefined} cluster
 * @param {ViewState} state
 */
export function historyQuery(cluster, { selected, period: seconds }) {
  const container = cluster?.containers.get(selected);
  const [kind, node] = selected ? JSON.parse(selected) : [];
  if (!selected) return `?${new URLSearchParams({ seconds })}`;
  if (container) return `?${new URLSearchParams({ seconds, node, endpoint: container.name })}`;
  return kind === "host" && cluster?.hosts.has(node) ? `?${new URLSearchParams({ seconds, node })}` : undefined;
}

/**
 * @param {api.History | undefined} history
 * @param {string} error
 * @param {ViewState} state
 * @param {number | undefined} cursor
 */
export function renderHistory(history, error, { selected, period }, cursor) {
  const note = (/** @type {string} */ text) => h("p", { class: "faint" }, text);
  const [problem, ...others] = history?.problems ?? [];
  return [
    h(
      "section",
      { key: "history", id: "history" },
      choiceButtons("period", "Period", PERIODS, period),
      h("h3", {}, "History"),
      error ? note(`Cannot load the history: ${error}`) : !history && note("Loading…"),
      history &&
        (history.points.some(Boolean)
          ? charts(history, selected.startsWith('["container"'), cursor)
          : note("No data yet. Each host records a sample every 10 seconds.")),
      problem &&
        note(
          `Incomplete: ${problem.message}${others.length ? ` (and ${pluralize(others.length, "more reason")})` : ""}`,
        ),
    ),
    section("Recent failures", history?.failures.map(failureItem) ?? [], 0, MAX_LISTED_FAILURES),
  ];
}

/**
 * @param {api.History} history
 * @param {boolean} isContainer The hosts do not attribute drops to containers.
 * @param {number | undefined} cursor
 */
function charts({ points, time, step_seconds }, isContainer, cursor) {
  const series = (
    /** @type {string} */ name,
    /** @type {string} */ tone,
    /** @type {keyof api.HistoryPoint} */ key,
  ) => (
    { name, tone, values: points.map((point) => point && point[key]) }
  );
  const axis = { end: Date.parse(time), stepMs: step_seconds * 1000 };
  const rates = [
    series("sent", "good", "sent_bytes_per_second"),
    series("received", "neutral", "received_bytes_per_second"),
  ];
  const counts = [
    ...isContainer ? [] : [series("dropped", "bad", "dropped")],
    series("denied", "denied", "denied"),
    series("failed", "warning", "failed"),
  ];
  const formatCount = (/** @type {number} */ value) =>
    value.toLocaleString("en", { notation: value < 1e5 ? "standard" : "compact" });
  return [
    renderChart({ ...axis, name: "Container traffic", kind: "rate", series: rates, format: formatRate }, cursor),
    renderChart({ ...axis, name: "Failures", kind: "count", series: counts, format: formatCount }, cursor),
  ];
}

/** @param {api.Failure} failure */
function failureItem({ kind, source, destination, protocol, text, node, count, last_seen }) {
  const ends = source && destination ? `${source} → ${destination}` : source ?? (destination && `to ${destination}`);
  const tone = { dropped: "bad", denied: "denied", failed: "warning" }[kind] ?? "neutral";
  return listItem(
    null,
    h("span", { class: `tone ${tone}` }, [ends ?? text, protocol].filter(Boolean).join(", ")),
    `${count.toLocaleString("en")} ${kind}`,
    [formatTime(last_seen), node, ends && text].filter(Boolean).join(" · "),
  );
}
