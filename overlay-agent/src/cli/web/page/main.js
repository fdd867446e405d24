// Asks `overlay web` again and again, follows clicks and keys, and shows the result.

/** @import * as api from "./api.d.ts" */
/** @import { Cluster } from "./cluster.js" */
/** @import { Scene, Scope } from "./layout.js" */
/** @import { Item } from "./news.js" */

import { assemble, fastest } from "./cluster.js";
import { details, summary } from "./details.js";
import { h, show } from "./dom.js";
import { arrange } from "./layout.js";
import { LISTS, table } from "./lists.js";
import { focus, map } from "./map.js";
import { follow } from "./news.js";

/** Milliseconds from one question to the next, at least. */
const PERIODS = { overview: 350, inventory: 1500 };
/** For how long the latest news stand out. */
const FRESH = 8000;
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
/** @type {Item[]} */
let news = [];
let freshUntil = 0;
let selected = "";
/** @type {Record<string, number>} The column by which each list is sorted. */
const orders = {};
/** @type {Record<string, string>} Why each question has no answer. */
const troubles = {};

function currentView() {
  return VIEWS.find((view) => `#${view}` === location.hash) ?? "map";
}

function draw() {
  const view = currentView();
  const tab = (/** @type {string} */ name) =>
    h("a", { href: `#${name}`, "aria-current": name === view && "page" }, name);
  show(element("tabs"), VIEWS.map(tab));
  const trouble = troubles.overview || troubles.inventory;
  show(element("trouble"), trouble || null);
  document.body.classList.toggle("stale", !!troubles.overview);
  if (!cluster) return;
  show(element("summary"), summary(cluster));
  const sought = search.value.trim();
  const lit = focus(cluster, selected, sought);
  const room = { width: element("view").clientWidth, height: innerHeight - element("panes").offsetTop - 70 };
  scene = arrange(cluster, room, scope, lit.isSelected);
  const list = () =>
    table(LISTS[view](/** @type {Cluster} */ (cluster)), { search: sought, selected, order: orders[view] });
  show(element("view"), view === "map" ? map(scene, lit) : list());
  show(element("details"), details(cluster, scene, selected, news));
  show(element("news"), performance.now() < freshUntil && h("span", { class: `tone ${news[0].tone}` }, news[0].text));
}

/**
 * Asks for as long as the page is open and seen. Hosts count flows only while somebody asks.
 * @param {keyof typeof PERIODS} name
 * @param {(isFollowing: boolean) => string} query
 * @param {(answer: never) => void} take
 */
async function keepAsking(name, query, take) {
  for (let isFollowing = false;;) {
    const begun = performance.now();
    let work = 0;
    if (!document.hidden) {
      const answer = await fetch(name + query(isFollowing)).catch(() => undefined);
      const arrived = performance.now();
      const text = await answer?.text().catch(() => undefined);
      troubles[name] = text === undefined || answer?.status === 403
        ? "overlay web is no longer running. Start it again and open the address that it prints."
        : answer?.ok
        ? ""
        : text;
      try {
        if (text && !troubles[name]) take(/** @type {never} */ (JSON.parse(text)));
        draw();
      } catch (error) {
        reportError(error);
        show(element("trouble"), `Cannot display the agent's response: ${error}`);
      }
      work = performance.now() - (name === "inventory" ? begun : arrived);
    }
    isFollowing = !document.hidden && !troubles[name];
    // A large cluster is asked less often, so that the page and the agent have time for other things.
    const pause = Math.max(
      Math.max(PERIODS[name], cluster?.hosts.size ?? 0) - (performance.now() - begun),
      work * (name === "inventory" ? 10 : 2),
    );
    await new Promise((resolve) => setTimeout(resolve, troubles[name] ? 1000 : pause));
  }
}

/** @param {api.Overview} overview */
function takeOverview(overview) {
  const [before, latest] = [cluster, news[0]];
  cluster = assemble(overview, inventory);
  news = follow(news, before, cluster);
  if (before && news[0] !== latest) freshUntil = performance.now() + FRESH;
}

/** @param {boolean} live */
function overviewQuery(live) {
  const [kind, host] = selected ? JSON.parse(selected) : [];
  const wanted = ["host", "container", "line"].includes(kind) ? `&focus=${encodeURIComponent(host)}` : "";
  return `?traffic=true&live=${live}${wanted}`;
}

/**
 * Shows only a group, a host with its busiest peers, or all again.
 * @param {string} key
 */
function open(key) {
  const [kind, name] = JSON.parse(key);
  const host = kind === "host" ? cluster?.hosts.get(name) : undefined;
  const peers = host && [host, ...fastest(host.lines).flatMap((line) => line.ends)];
  const hosts = peers
    ? [...new Set(peers)].slice(0, 6)
    : scene?.places.find((it) => kind === "group" && it.id === key)?.hosts;
  scope = hosts && { name: host ? `${name} and its peers` : name, hosts: new Set(hosts.map((host) => host.name)) };
  location.hash = "map";
}

/** @param {Event} event */
function act({ target }) {
  const found = target instanceof Element ? target.closest("[data-select], [data-open], [data-order], #map") : null;
  if (!found) return;
  const [select, opened, order] = ["select", "open", "order"].map((name) => found.getAttribute(`data-${name}`));
  if (opened) open(opened);
  else if (order) orders[currentView()] = Number(order);
  else selected = select ?? "";
  draw();
  if (select !== null) element("details").scrollTop = 0;
  // On a narrow screen the panel stands below the view.
  const isBelow = element("details").offsetLeft === element("view").offsetLeft;
  if (select && isBelow) element("details").scrollIntoView();
  if (!found.isConnected) element("details").focus({ preventScroll: true });
}

document.addEventListener("click", act);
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
    act(event);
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
keepAsking("inventory", () => "", (/** @type {api.Inventory} */ answer) => inventory = answer);
keepAsking("overview", overviewQuery, takeOverview);
