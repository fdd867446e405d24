// The state of the web UI that a link preserves, and its encoding in the URL fragment.

import { id } from "./cluster.js";

/** @typedef {{ view: string, selected: string, search: string, grouping: string, period: string }} ViewState */

export const VIEWS = ["map", "dependencies", "flows", "hosts", "networks", "containers", "services", "drops"];
/** The groupings of the dependency graph, with their labels. */
export const GROUPINGS = { service: "Service", workload: "Workload", project: "Project" };
/** The periods of the history charts in seconds, with their labels. */
export const PERIODS = { 600: "10 minutes", 3600: "1 hour" };
/** The kinds of selectable objects that are derived from the list of flows. */
export const FLOW_KINDS = ["flow", "graph-node", "graph-edge"];
const KINDS = ["host", "line", "bundle", "container", "service", ...FLOW_KINDS];

/** @type {ViewState} */
const DEFAULTS = { view: "map", selected: "", search: "", grouping: "service", period: "600" };

/**
 * Parses a fragment such as `#flows?search=db`. Each invalid part is replaced with its default.
 * @param {string} fragment
 * @returns {ViewState}
 */
export function parseFragment(fragment) {
  const [view, ...query] = fragment.slice(1).split("?");
  const parameters = new URLSearchParams(query.join("?"));
  const oneOf = (/** @type {"grouping" | "period"} */ name, /** @type {object} */ choices) =>
    Object.keys(choices).find((it) => it === parameters.get(name)) ?? DEFAULTS[name];
  return {
    view: VIEWS.includes(view) ? view : DEFAULTS.view,
    selected: parseSelection(parameters.get("selected") ?? ""),
    search: parameters.get("search") ?? "",
    grouping: oneOf("grouping", GROUPINGS),
    period: oneOf("period", PERIODS),
  };
}

/** @param {string} text */
function parseSelection(text) {
  try {
    const parts = JSON.parse(text);
    const isValid = Array.isArray(parts) && KINDS.includes(parts[0]) && parts.every((it) => typeof it === "string");
    return isValid ? id(...parts) : "";
  } catch {
    return "";
  }
}

/** @param {ViewState} state */
export function formatFragment({ view, ...rest }) {
  const changed = Object.entries(rest).filter(([name, value]) => value !== Reflect.get(DEFAULTS, name));
  return `#${view}${changed.length ? `?${new URLSearchParams(changed)}` : ""}`;
}

/** @param {ViewState} state */
export function needsFlows({ view, selected }) {
  return ["dependencies", "flows"].includes(view) || !!selected && FLOW_KINDS.includes(JSON.parse(selected)[0]);
}
