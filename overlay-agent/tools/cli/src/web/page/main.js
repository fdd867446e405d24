// Entry point of the web UI: polls `overlay web`, handles mouse and keyboard input, and renders the current view.

/** @import * as api from "./api.d.ts" */
/** @import { Cluster } from "./cluster.js" */
/** @import { Scene, Scope } from "./layout.js" */
/** @import { FeedItem } from "./feed.js" */
/** @import { Graph } from "./dependencies.js" */
/** @import { ViewState } from "./view_state.js" */

import { indexAfterKey, indexAtPointer } from "./chart.js";
import { buildCluster, sortByRate } from "./cluster.js";
import { buildGraph } from "./dependencies.js";
import { renderDetails } from "./details.js";
import { h, render } from "./dom.js";
import { updateFeed } from "./feed.js";
import { flowList, renderFlowNotices } from "./flows.js";
import { renderGraph } from "./graph.js";
import { selectEdges } from "./graph_layout.js";
import { historyQuery, renderHistory } from "./history.js";
import { computeLayout } from "./layout.js";
import { LISTS, renderTable } from "./lists.js";
import { computeFocus, renderMap } from "./map.js";
import { Poller } from "./poller.js";
import { renderSummary } from "./summary.js";
import { formatFragment, needsFlows, parseFragment, VIEWS } from "./view_state.js";

/** Minimum time between two requests to each endpoint. The hosts sample their history every 10 seconds. */
const POLL_INTERVALS_MS = { overview: 350, inventory: 1500, flows: 1000, history: 10_000 };
/** How long the newest feed item is shown as a toast notification. */
const TOAST_DURATION_MS = 8000;

const element = (/** @type {string} */ name) => /** @type {HTMLElement} */ (document.getElementById(name));
const search = /** @type {HTMLInputElement} */ (element("search"));

/** @type {api.Inventory} */
let inventory = { networks: [], endpoints: [], services: [] };
/** @type {Cluster | undefined} */
let cluster;
/** @type {Scene | undefined} */
let scene;
/** @type {Scope | undefined} */
let scope;
/** @type {FeedItem[]} */
let feed = [];
let toastUntil = 0;
/** @type {Record<string, number>} The column by which each list is sorted. */
const sortColumns = {};
let state = parseFragment(location.hash);
/** @type {api.Flows | undefined} */
let flows;
/** @type {Graph | undefined} */
let graph;
/** @type {Set<string>} The IDs of the edges that the dependency graph shows. */
let shownEdges = new Set();
/** @type {{ query: string, response: api.History } | undefined} */
let recent;
/** @type {number | undefined} The interval of the history charts that the user points at. */
let chartCursor;

/** @type {(name: keyof typeof POLL_INTERVALS_MS, options: Omit<import("./poller.js").Options, "intervalMs" | "onUpdate">) => Poller} */
const poller = (name, options) =>
  new Poller(name, {
    ...options,
    // Poll a large cluster less often, to limit the load on the browser and the agent.
    intervalMs: () => Math.max(POLL_INTERVALS_MS[name], cluster?.hosts.size ?? 0),
    onUpdate: draw,
  });
const pollers = {
  inventory: poller("inventory", {
    query: () => "",
    onResponse: (/** @type {api.Inventory} */ response) => inventory = response,
    idleFactor: 10,
  }),
  overview: poller("overview", { query: overviewQuery, onResponse: onOverview }),
  flows: poller("flows", {
    query: () => needsFlows(state) ? "" : undefined,
    onResponse: (/** @type {api.Flows} */ response) => [flows, graph] = [response, undefined],
    idleFactor: 3,
  }),
  history: poller("history", {
    query: () => historyQuery(cluster, state),
    onResponse: (/** @type {api.History} */ response, query) => recent = { query, response },
  }),
};

function draw() {
  const tab = (/** @type {string} */ name) =>
    h("a", { href: `#${name}`, "data-view": name, "aria-current": name === state.view && "page" }, name);
  render(element("tabs"), VIEWS.map(tab));
  render(element("trouble"), pollers.overview.error || pollers.inventory.error || pollers.flows.error || null);
  document.body.classList.toggle("stale", !!(pollers.overview.error || pollers.flows.error));
  if (!cluster) return;
  pollers.flows.followQuery();
  pollers.history.followQuery();
  if (!needsFlows(state)) flows = graph = undefined;
  if (flows && graph?.grouping !== state.grouping) graph = buildGraph(flows, inventory.services, state.grouping);
  render(element("summary"), renderSummary(cluster));
  const { view, selected } = state;
  const searchText = state.search.trim();
  const focus = computeFocus(cluster, selected, searchText);
  const viewport = { width: element("view").clientWidth, height: innerHeight - element("panes").offsetTop - 70 };
  scene = computeLayout(cluster, viewport, scope, focus.isSelected);
  const tableView = { search: searchText, selected, order: sortColumns[view] };
  if (view === "map") render(element("view"), renderMap(scene, focus));
  else if (Object.hasOwn(LISTS, view)) render(element("view"), renderTable(LISTS[view](cluster), tableView));
  else if (!flows || !graph) render(element("view"), h("p", { class: "empty" }, "Collecting flows…"));
  else if (view === "flows") {
    render(element("view"), [renderFlowNotices(flows), renderTable(flowList(flows), tableView)]);
  } else {
    const edges = selectEdges(graph, focus, shownEdges);
    shownEdges = new Set(edges.map((edge) => edge.id));
    render(element("view"), [renderGraph(graph, edges, viewport, focus), renderFlowNotices(flows)]);
  }
  const response = recent?.query === historyQuery(cluster, state) ? recent?.response : undefined;
  const history = renderHistory(response, pollers.history.error, state, chartCursor);
  render(element("details"), renderDetails(cluster, state, { scene, feed, graph, history }));
  render(element("news"), performance.now() < toastUntil && h("span", { class: `tone ${feed[0].tone}` }, feed[0].text));
}

/**
 * Changes the view state and records it in the URL. Typing a search does not add entries to the browser's history.
 * @param {Partial<ViewState>} change
 */
function navigate(change) {
  const before = formatFragment(state);
  state = { ...state, ...change };
  const fragment = formatFragment(state);
  if (fragment !== before) history["search" in change ? "replaceState" : "pushState"](null, "", fragment);
  showState();
}

function showState() {
  if (search.value !== state.search) search.value = state.search;
  chartCursor = undefined;
  draw();
}

/** @param {boolean} live */
function overviewQuery(live) {
  const [kind, host] = state.selected ? JSON.parse(state.selected) : [];
  const hasFocus = ["host", "container", "line"].includes(kind) && cluster?.hosts.has(host);
  return `?traffic=true&live=${live}${hasFocus ? `&focus=${encodeURIComponent(host)}` : ""}`;
}

/** @param {api.Overview} overview */
function onOverview(overview) {
  const [before, latest] = [cluster, feed[0]];
  cluster = buildCluster(overview, inventory);
  feed = updateFeed(feed, before, cluster);
  if (before && feed[0] !== latest) toastUntil = performance.now() + TOAST_DURATION_MS;
}

/**
 * Restricts the map to a group, or to a host and its busiest peers. Any other key shows all hosts again.
 * @param {string} key
 */
function openScope(key) {
  const [kind, name] = JSON.parse(key);
  const host = kind === "host" ? cluster?.hosts.get(name) : undefined;
  const peers = host && [host, ...sortByRate(host.lines).flatMap((line) => line.ends)];
  const hosts = peers
    ? [...new Set(peers)].slice(0, 6)
    : scene?.vertices.find((it) => kind === "group" && it.id === key)?.hosts;
  scope = hosts && { name: host ? `${name} and its peers` : name, hosts: new Set(hosts.map((host) => host.name)) };
  navigate({ view: "map" });
}

/** @param {MouseEvent | KeyboardEvent} event */
function onActivate(event) {
  const controls =
    "[data-select], [data-open], [data-order], [data-view], [data-grouping], [data-period], #map, #graph";
  const found = event.target instanceof Element ? event.target.closest(controls) : null;
  if (!(found instanceof HTMLElement || found instanceof SVGElement)) return;
  const { select, open, order, view, grouping, period } = found.dataset;
  // With a modifier key, the browser opens the link in a new tab or window.
  if (view && (event.ctrlKey || event.metaKey || event.shiftKey)) return;
  event.preventDefault();
  if (open) openScope(open);
  else if (view) navigate({ view });
  // Another grouping has other nodes and edges.
  else if (grouping) navigate({ grouping, selected: state.selected.startsWith('["graph-') ? "" : state.selected });
  else if (period) navigate({ period });
  else if (order) {
    sortColumns[state.view] = Number(order);
    draw();
  } else navigate({ selected: select ?? "" });
  if (select !== undefined) element("details").scrollTop = 0;
  // On a narrow screen the details panel is below the view, so scroll it into sight.
  const isBelow = element("details").offsetLeft === element("view").offsetLeft;
  if (select && isBelow) element("details").scrollIntoView();
  if (!found.isConnected) element("details").focus({ preventScroll: true });
}

/** @param {number | undefined} index */
function moveChartCursor(index) {
  if (index === chartCursor) return;
  chartCursor = index;
  draw();
}

document.addEventListener("click", onActivate);
document.addEventListener("keydown", (event) => {
  const chartIndex = indexAfterKey(event);
  if (chartIndex !== undefined) {
    event.preventDefault();
    moveChartCursor(chartIndex);
  } else if (event.key === "Escape") {
    if (event.target !== search && !state.selected) scope = undefined;
    navigate(event.target === search ? { search: "" } : { selected: "" });
  } else if (event.key === "/" && event.target !== search) {
    event.preventDefault();
    search.focus();
  } else if (["Enter", " "].includes(event.key) && event.target instanceof SVGElement) {
    onActivate(event);
  }
});
element("details").addEventListener("pointermove", (event) => moveChartCursor(indexAtPointer(event)));
element("details").addEventListener("pointerleave", () => moveChartCursor(undefined));
// The focus also leaves an element while `draw` removes it, so leave the redraw to the next poll.
element("details").addEventListener("focusout", () => chartCursor = undefined);
element("theme").addEventListener("click", () => {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  dataset.theme = isDark ? "light" : "dark";
});
search.addEventListener("input", () => navigate({ search: search.value }));
addEventListener("hashchange", () => {
  state = parseFragment(location.hash);
  showState();
});
addEventListener("resize", draw);

showState();
for (const it of Object.values(pollers)) it.run();
