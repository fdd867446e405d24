// Entry point of the web UI: polls `overlay web`, handles mouse and keyboard input, and renders the current view.

/** @import * as api from "./api.d.ts" */
/** @import { Cluster } from "./cluster.js" */
/** @import { Scene, Scope } from "./layout.js" */
/** @import { FeedItem } from "./feed.js" */

import { buildCluster, sortByRate } from "./cluster.js";
import { renderDetails, renderSummary } from "./details.js";
import { h, render } from "./dom.js";
import { computeLayout } from "./layout.js";
import { LISTS, renderTable } from "./lists.js";
import { computeFocus, renderMap } from "./map.js";
import { updateFeed } from "./feed.js";

/** Minimum time between two requests to each endpoint. */
const POLL_INTERVALS_MS = { overview: 350, inventory: 1500 };
/** How long the newest feed item is shown as a toast notification. */
const TOAST_DURATION_MS = 8000;
const VIEWS = ["map", ...Object.keys(LISTS)];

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
let selected = "";
/** @type {Record<string, number>} The column by which each list is sorted. */
const sortColumns = {};
/** @type {Record<string, string>} The error of the last request to each endpoint, or an empty string. */
const errors = {};

function currentView() {
  return VIEWS.find((view) => `#${view}` === location.hash) ?? "map";
}

function draw() {
  const view = currentView();
  const tab = (/** @type {string} */ name) =>
    h("a", { href: `#${name}`, "aria-current": name === view && "page" }, name);
  render(element("tabs"), VIEWS.map(tab));
  const errorText = errors.overview || errors.inventory;
  render(element("trouble"), errorText || null);
  document.body.classList.toggle("stale", !!errors.overview);
  if (!cluster) return;
  render(element("summary"), renderSummary(cluster));
  const searchText = search.value.trim();
  const focus = computeFocus(cluster, selected, searchText);
  const viewport = { width: element("view").clientWidth, height: innerHeight - element("panes").offsetTop - 70 };
  scene = computeLayout(cluster, viewport, scope, focus.isSelected);
  const list = () =>
    renderTable(LISTS[view](/** @type {Cluster} */ (cluster)), {
      search: searchText,
      selected,
      order: sortColumns[view],
    });
  render(element("view"), view === "map" ? renderMap(scene, focus) : list());
  render(element("details"), renderDetails(cluster, scene, selected, feed));
  render(element("news"), performance.now() < toastUntil && h("span", { class: `tone ${feed[0].tone}` }, feed[0].text));
}

/**
 * Polls an endpoint forever. Polling pauses while the browser tab is hidden, so that the hosts stop counting flows.
 * @param {keyof typeof POLL_INTERVALS_MS} name
 * @param {(isFollowing: boolean) => string} query
 * @param {(answer: never) => void} onResponse
 */
async function poll(name, query, onResponse) {
  for (let isLive = false;;) {
    const started = performance.now();
    let workMs = 0;
    if (!document.hidden) {
      const response = await fetch(name + query(isLive)).catch(() => undefined);
      const arrived = performance.now();
      const text = await response?.text().catch(() => undefined);
      errors[name] = text === undefined || response?.status === 403
        ? "overlay web is no longer running. Start it again and open the address that it prints."
        : response?.ok
        ? ""
        : text;
      try {
        if (text && !errors[name]) onResponse(/** @type {never} */ (JSON.parse(text)));
        draw();
      } catch (error) {
        reportError(error);
        render(element("trouble"), `Cannot display the agent's response: ${error}`);
      }
      workMs = performance.now() - (name === "inventory" ? started : arrived);
    }
    isLive = !document.hidden && !errors[name];
    // Poll a large cluster less often, to limit the load on the browser and the agent.
    const pause = Math.max(
      Math.max(POLL_INTERVALS_MS[name], cluster?.hosts.size ?? 0) - (performance.now() - started),
      workMs * (name === "inventory" ? 10 : 2),
    );
    await new Promise((resolve) => setTimeout(resolve, errors[name] ? 1000 : pause));
  }
}

/** @param {api.Overview} overview */
function onOverview(overview) {
  const [before, latest] = [cluster, feed[0]];
  cluster = buildCluster(overview, inventory);
  feed = updateFeed(feed, before, cluster);
  if (before && feed[0] !== latest) toastUntil = performance.now() + TOAST_DURATION_MS;
}

/** @param {boolean} live */
function overviewQuery(live) {
  const [kind, host] = selected ? JSON.parse(selected) : [];
  const focusParameter = ["host", "container", "line"].includes(kind) ? `&focus=${encodeURIComponent(host)}` : "";
  return `?traffic=true&live=${live}${focusParameter}`;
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
  location.hash = "map";
}

/** @param {Event} event */
function onActivate({ target }) {
  const found = target instanceof Element ? target.closest("[data-select], [data-open], [data-order], #map") : null;
  if (!found) return;
  const [select, opened, order] = ["select", "open", "order"].map((name) => found.getAttribute(`data-${name}`));
  if (opened) openScope(opened);
  else if (order) sortColumns[currentView()] = Number(order);
  else selected = select ?? "";
  draw();
  if (select !== null) element("details").scrollTop = 0;
  // On a narrow screen the details panel is below the view, so scroll it into sight.
  const isBelow = element("details").offsetLeft === element("view").offsetLeft;
  if (select && isBelow) element("details").scrollIntoView();
  if (!found.isConnected) element("details").focus({ preventScroll: true });
}

document.addEventListener("click", onActivate);
document.addEventListener("keydown", (event) => {
  if (event.key === "Escape") {
    if (event.target === search) search.value = "";
    else if (selected) selected = "";
    else scope = undefined;
    draw();
  } else if (event.key === "/" && event.target !== search) {
    event.preventDefault();
    search.focus();
  } else if (["Enter", " "].includes(event.key) && event.target instanceof SVGElement) {
    event.preventDefault();
    onActivate(event);
  }
});
element("theme").addEventListener("click", () => {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  dataset.theme = isDark ? "light" : "dark";
});
search.addEventListener("input", draw);
addEventListener("hashchange", draw);
addEventListener("resize", draw);

draw();
poll("inventory", () => "", (/** @type {api.Inventory} */ response) => inventory = response);
poll("overview", overviewQuery, onOverview);
