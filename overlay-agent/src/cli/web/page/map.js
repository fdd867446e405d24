// Draws the map.

/** @import { Cluster, Container, Host, Line } from "./cluster.js" */
/** @import { Bundle, Place, Scene } from "./layout.js" */

import { fastest, id, matches } from "./cluster.js";
import { h } from "./dom.js";
import { HEAD, ROW } from "./layout.js";
import { compare, count, labels, rate, stateName } from "./words.js";

/** @typedef {{ selected: string, search: string, isSelected: (line: Line) => boolean, partners: Set<string> }} Focus */
/** @typedef {NonNullable<Scene["card"]>} Card */

/** Pixels of the fastest line. */
const THICKEST = 13;
/** Bytes a second below which even the fastest line is thinner. */
const SLOW = 125_000;
/** More lines are thinner, and have no tags. */
const FEW = 8;
const TAG = { width: 90, height: 22 };
/** Dots that stand for the containers of a point on the ring. */
const DOTS = 3;
/** A card of so many pixels has room for rates. */
const WIDE = 180;
const STATES = { good: "", warning: "has a warning", bad: "has problems", silent: "no response" };

/**
 * What is selected, and the lines and containers that belong to it.
 * @param {Cluster} cluster
 * @param {string} selected
 * @param {string} search
 * @returns {Focus}
 */
export function focus(cluster, selected, search) {
  const container = cluster.containers.get(selected);
  const partners = container?.traffic?.partners ?? [];
  const isUsed = (/** @type {Line} */ { ends, network }) =>
    !!container && ends.includes(container.host) &&
    partners.some((it) =>
      it.encryption === network && ends.some((end) => end !== container.host && end.name === it.node)
    );
  return {
    selected,
    search,
    isSelected: (line) => line.id === selected || line.ends.some((end) => end.id === selected) || isUsed(line),
    partners: new Set(partners.map((it) => id("container", it.node ?? "", container?.network ?? "", it.name))),
  };
}

/**
 * @param {Scene} scene
 * @param {Focus} focus
 */
export function map(scene, focus) {
  const { width, height, places, bundles, all, card, scope } = scene;
  const isLit = (/** @type {Bundle} */ bundle) => bundle.id === focus.selected || bundle.lines.some(focus.isSelected);
  const [anyLit, tags] = [bundles.some(isLit), tagged(scene, isLit)];
  const most = Math.max(SLOW, ...bundles.map((bundle) => leadsOut(bundle) ? 0 : bundle.rate));
  const looks = (/** @type {Bundle} */ it) => ({ most, isDim: anyLit && !isLit(it), isTagged: tags.has(it) });
  const isGrouped = places.some((place) => place.kind === "group");
  const hint = isGrouped ? "Open a group to see its hosts. " : !card && hasDots(scene) ? "Dots are containers. " : "";
  return [
    h(
      "svg",
      { id: "map", width, height, role: "group", "aria-label": "Map of the cluster" },
      h(
        "g",
        {},
        bundles.toSorted((a, b) => +tags.has(a) - +tags.has(b)).map((it) => line(scene, it, looks(it), focus)),
      ),
      h("g", {}, places.map((place) => card ? asCard(place, card, focus) : asPoint(place, scene, focus))),
    ),
    h(
      "div",
      { class: "legend" },
      scope &&
        h("button", { type: "button", "data-open": id("others") }, `← Back to all hosts (showing ${scope.name})`),
      ["encrypted", "plain", "blocked"].map((state) =>
        h("span", {}, h("svg", { width: 34, height: 10, class: state }, stroke("M3 5H31", state, 3)), stateName(state))
      ),
      h(
        "span",
        { class: "faint" },
        hint,
        all.length > bundles.length ? `${count(all.length - bundles.length, "low-traffic line")} hidden. ` : "",
        scene.isPartial ? "Only each host's busiest paths are shown. " : "",
        "Thicker lines carry more traffic.",
      ),
    ),
  ];
}

/**
 * Each state has a pattern beside its colour.
 * @param {string} d
 * @param {string} state
 * @param {number} width
 */
function stroke(d, state, width) {
  const dashes = { plain: `${6 + width * 1.5} ${3 + width / 2}`, blocked: `0 ${2 * width}` }[state];
  return h("path", { class: "stroke", d, "stroke-width": width.toFixed(1), "stroke-dasharray": dashes });
}

/**
 * The way of a line, and its middle.
 * @param {Scene} scene
 * @param {Bundle} bundle
 */
function curve({ bundles, places, width, height }, bundle) {
  const [a, b] = bundle.ends;
  const siblings = bundles.filter(({ ends }) => ends[0] === a && ends[1] === b);
  const apart = Math.min(places.length < 5 ? 120 : 36, width / 5) / Math.hypot(b.x - a.x, b.y - a.y);
  const aside = (siblings.indexOf(bundle) - (siblings.length - 1) / 2) * apart;
  // Lines bend to the middle, so that they pass no other place.
  const bend = places.length < 5 ? 0 : 0.62;
  const x = Math.round((a.x + b.x) / 2 * (1 - bend) + width / 2 * bend + (a.y - b.y) * aside);
  const y = Math.round((a.y + b.y) / 2 * (1 - bend) + height / 2 * bend + (b.x - a.x) * aside);
  return { d: `M${a.x} ${a.y}Q${x} ${y} ${b.x} ${b.y}`, x: (a.x + b.x) / 4 + x / 2, y: (a.y + b.y) / 4 + y / 2 };
}

/**
 * The lines that have room for a tag with their rate: of a few each, else those that belong to what is selected.
 * @param {Scene} scene
 * @param {(bundle: Bundle) => boolean} isLit
 */
function tagged(scene, isLit) {
  const taken = scene.places.map(({ x, y, height }) => ({
    x,
    y,
    width: scene.card?.width ?? 22,
    height: height || 22,
  }));
  const wanted = scene.bundles.filter((bundle) => scene.bundles.length <= FEW || isLit(bundle));
  return new Set(
    wanted.reverse().filter((bundle) => {
      const { x, y } = curve(scene, bundle);
      const isFree = taken.every((it) =>
        Math.abs(it.x - x) > (it.width + TAG.width) / 2 + 2 || Math.abs(it.y - y) > (it.height + TAG.height) / 2 + 2
      );
      return isFree && taken.push({ x, y, ...TAG });
    }),
  );
}

/**
 * @param {Scene} scene
 * @param {Bundle} bundle
 * @param {{ most: number, isDim: boolean, isTagged: boolean }} looks
 * @param {Focus} focus
 */
function line(scene, bundle, { most, isDim, isTagged }, focus) {
  const { ends: [a, b], state } = bundle;
  const { d, x, y } = curve(scene, bundle);
  const isCrowded = scene.bundles.length > FEW;
  const thickest = Math.min(THICKEST, scene.width / 40) * (isCrowded ? 0.6 : 1);
  const share = Math.min(1, bundle.rate / most) ** (isCrowded ? 1 : 0.5);
  const width = state === "blocked" ? (isCrowded ? 3 : 4) : 1.2 + (thickest - 1.2) * share;
  const text = state === "blocked" ? "✕ blocked" : bundle.rate ? rate(bundle.rate) : "idle";
  const name = `${a.name} and ${b.name}: ${stateName(state)}, ${rate(bundle.rate)}`;
  return h(
    "g",
    {
      ...button(bundle.id, name, focus),
      class: classes("line", state, isDim && "dim", isCrowded && "crowded", leadsOut(bundle) && "outward"),
    },
    h("title", {}, name),
    h("path", { class: "reach", d }),
    stroke(d, state, width),
    isTagged && h(
      "g",
      { transform: `translate(${x} ${y})` },
      h("rect", { class: "tag", x: -TAG.width / 2, y: -TAG.height / 2, ...TAG, rx: TAG.height / 2 }),
      h("text", { "text-anchor": "middle", y: 4 }, text),
    ),
  );
}

/** @param {Bundle} bundle */
function leadsOut({ ends }) {
  return ends.some((end) => end.kind === "others");
}

/**
 * @param {Place} place
 * @param {Card} card
 * @param {Focus} focus
 */
function asCard(place, card, focus) {
  const [{ width }, { height }] = [card, place];
  const state = stateOf(place);
  const corner = `translate(${place.x - width / 2} ${place.y - height / 2})`;
  return h(
    "g",
    { key: place.id, class: classes("card", state, !isFound(place, focus) && "dim"), transform: corner },
    h(
      "g",
      opener(place, focus),
      h("title", {}, place.name),
      h("rect", { class: "frame", width, height, rx: 10 }),
      mark(state, 18, 19, 5),
      h("text", { class: "name", x: 31, y: 24 }, cut(short(place), width - 40, 8.4)),
      h("text", { class: "subtitle", x: 13, y: 40 }, subtitle(place).slice(width < WIDE ? 1 : 0).join(" · ")),
    ),
    place.kind === "host"
      ? rows(place.hosts[0], card, focus)
      : place.kind === "group" && cells(place.hosts, card, focus),
  );
}

/**
 * The fastest containers of a host, and those that matter to what is selected or sought.
 * @param {Host} host
 * @param {Card} card
 * @param {Focus} focus
 */
function rows({ containers }, { width, rows }, focus) {
  const isLit = (/** @type {Container} */ it) =>
    it.id === focus.selected || focus.partners.has(it.id) || !!focus.search && isContainerFound(it, focus);
  const room = containers.length > rows ? rows - 1 : rows;
  const shown = fastest(containers).sort((a, b) => +isLit(b) - +isLit(a)).slice(0, room);
  const row = (/** @type {Container} */ it, /** @type {number} */ number) =>
    h(
      "g",
      {
        ...button(it.id, `${it.name} in ${it.network}, ${rate(it.rate)}`, focus),
        class: classes("container", isLit(it) && "lit"),
        transform: `translate(6 ${HEAD + 3 + number * ROW})`,
      },
      h("title", {}, `${it.name} in ${it.network}`),
      h("rect", { width: width - 12, height: ROW - 2, rx: 5 }),
      h("text", { x: 8, y: 15 }, cut(it.name, width - (width < WIDE ? 28 : 100), 7)),
      it.rate > 0 && width >= WIDE &&
        h("text", { class: "figure", x: width - 19, y: 15, "text-anchor": "end" }, rate(it.rate)),
    );
  const more = containers.length - shown.length;
  return [
    shown.sort((a, b) => compare(a.name, b.name)).map(row),
    (more > 0 || !containers.length) &&
    h("text", { class: "note", x: 14, y: HEAD + 18 + shown.length * ROW }, more ? `and ${more} more` : "no containers"),
  ];
}

/**
 * A square for each host of a group, the darker the more it carries. The keyboard reaches them by opening the group.
 * @param {Host[]} hosts
 * @param {Card} card
 * @param {Focus} focus
 */
function cells(hosts, card, focus) {
  const [width, height] = [card.width - 24, card.height - HEAD - 11];
  let size = 18;
  while (size > 2 && Math.floor(width / size) * Math.floor(height / size) < hosts.length) size--;
  const columns = Math.floor(width / size);
  const most = Math.max(SLOW, ...hosts.map((host) => host.sent + host.received));
  const side = size * 0.8;
  return hosts.map((host, number) =>
    h("rect", {
      key: host.id,
      "data-select": host.id,
      class: classes("cell", host.state, !isHostFound(host, focus) && "dim", host.id === focus.selected && "lit"),
      x: 13 + number % columns * size,
      y: HEAD + 3 + Math.floor(number / columns) * size,
      width: side,
      height: side,
      rx: host.state === "good" ? 1 : side / 2,
      "fill-opacity": host.state === "good" && (0.25 + 0.75 * Math.sqrt((host.sent + host.received) / most)).toFixed(1),
    }, h("title", {}, host.name))
  );
}

/**
 * @param {Place} place
 * @param {Scene} scene
 * @param {Focus} focus
 */
function asPoint(place, scene, focus) {
  const state = stateOf(place);
  const containers = place.kind === "host" && hasDots(scene) ? place.hosts[0].containers : [];
  const dots = Math.min(containers.length, DOTS * 2);
  const start = 14 + (hasDots(scene) && place.kind === "host" ? DOTS * 6 + 2 : 0);
  const [across, down] = [Math.abs(Math.cos(place.angle)), Math.abs(Math.sin(place.angle))];
  const room = Math.min((scene.width / 2 - 8) / across, (scene.height / 2 - 4) / down) - scene.radius - start;
  const isLeft = Math.cos(place.angle) < -0.01;
  const outwards = (/** @type {number} */ distance) => isLeft ? -distance : distance;
  const turn = (place.angle * 180 / Math.PI + (isLeft ? 180 : 0)).toFixed(1);
  return h(
    "g",
    {
      ...opener(place, focus),
      class: classes("point", state, !isFound(place, focus) && "dim"),
      transform: `translate(${place.x} ${place.y})`,
    },
    h("title", {}, `${place.name}: ${subtitle(place).join(" · ")}`),
    h("circle", { class: "frame", r: 11 }),
    mark(state, 0, 0, place.kind === "host" ? 6 : 9),
    h(
      "g",
      { transform: `rotate(${turn})` },
      fastest(containers).slice(0, dots).map((it, number) =>
        h("circle", {
          class: classes("dot", it.rate > 0 && "busy"),
          cx: outwards(16 + (number >> 1) * 6),
          cy: number % 2 ? 3 : -3,
          r: 2.2,
        })
      ),
      h(
        "text",
        { x: outwards(start), y: 4, "text-anchor": isLeft ? "end" : "start" },
        cut(place.value ?? short(place), room, 7),
      ),
    ),
  );
}

/** @param {Scene} scene */
function hasDots({ radius }) {
  return radius > 150;
}

/**
 * The name of a host without its domain.
 * @param {Place} place
 */
function short({ kind, name }) {
  return kind === "host" ? name.replace(/^([^.]*[^.\d][^.]*)\..*/, "$1") : name;
}

/**
 * Each state has a shape beside its colour.
 * @param {Host["state"]} state
 * @param {number} x
 * @param {number} y
 * @param {number} r
 */
function mark(state, x, y, r) {
  const d = {
    good: `m${-r} 0a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`,
    warning: `m0 ${-r - 1}l${r + 1} ${2 * r + 1}h${-2 * r - 2}z`,
    bad: `m${-r} ${-r}h${2 * r}v${2 * r}h${-2 * r}z`,
    silent: `m${-r} ${-r}l${2 * r} ${2 * r}m0 ${-2 * r}l${-2 * r} ${2 * r}`,
  }[state];
  return h("path", { class: "mark", d: `M${x} ${y}${d}` });
}

/**
 * @param {Place} place
 * @returns {Host["state"]}
 */
function stateOf({ kind, hosts }) {
  if (kind === "host") return hosts[0].state;
  if (kind === "others") return "good";
  if (hosts.some((host) => host.state === "silent" || host.state === "bad")) return "bad";
  return hosts.some((host) => host.state === "warning") ? "warning" : "good";
}

/** @param {Place} place */
function subtitle({ kind, hosts }) {
  const total = rate(hosts.reduce((sum, host) => sum + host.sent + host.received, 0));
  if (kind === "host") return [hosts[0].role, STATES[hosts[0].state] || total];
  const troubled = hosts.filter((host) => host.state !== "good").length;
  return [count(hosts.length, "host"), troubled ? `${troubled} unhealthy` : total];
}

/**
 * A host is selected, and a group is opened.
 * @param {Place} place
 * @param {Focus} focus
 */
function opener(place, focus) {
  const name = `${place.name}, ${subtitle(place).join(" · ")}`;
  if (place.kind === "host") return button(place.id, name, focus);
  return { key: place.id, "data-open": place.id, role: "button", tabindex: 0, "aria-label": `Open ${name}` };
}

/**
 * @param {string} key
 * @param {string} name
 * @param {Focus} focus
 */
function button(key, name, { selected }) {
  return {
    key,
    "data-select": key,
    role: "button",
    tabindex: 0,
    "aria-label": name,
    "aria-pressed": `${key === selected}`,
  };
}

/**
 * @param {Place} place
 * @param {Focus} focus
 */
function isFound(place, focus) {
  return place.hosts.some((host) => isHostFound(host, focus));
}

/**
 * @param {Host} host
 * @param {Focus} focus
 */
function isHostFound(host, focus) {
  return !focus.search || matches(focus.search, [host.name, host.address, labels(host.labels)]) ||
    host.containers.some((container) => isContainerFound(container, focus));
}

/**
 * @param {Container} container
 * @param {Focus} focus
 */
function isContainerFound({ name, network, endpoint }, { search }) {
  return matches(search, [name, network, ...endpoint?.addresses ?? []]);
}

/**
 * As much of a text as fits, with its end: names often differ only there.
 * @param {string} text
 * @param {number} room in pixels
 * @param {number} letter the width of one
 */
function cut(text, room, letter) {
  const [letters, most] = [[...text], Math.floor(room / letter)];
  if (letters.length <= most) return text;
  const end = Math.floor(most / 2);
  return `${letters.slice(0, most - end - 1).join("")}…${letters.slice(-end).join("")}`;
}

/** @param {(string | false)[]} names */
function classes(...names) {
  return names.filter(Boolean).join(" ");
}
