// Renders the cluster map as SVG, from the layout that `layout.js` computes.

/** @import { Cluster, Container, Host, Line } from "./cluster.js" */
/** @import { Bundle, Vertex, Scene } from "./layout.js" */

import { id, sortByRate } from "./cluster.js";
import { h } from "./dom.js";
import { CARD_HEADER_HEIGHT, CARD_ROW_HEIGHT } from "./layout.js";
import { compareNames, formatContainerRate, formatLabels, formatRate, pluralize, stateName } from "./format.js";
import { matchesSearch } from "./search.js";
import { buttonAttributes, classes, ellipsizeMiddle, stroke } from "./svg.js";

/** @typedef {{ selected: string, search: string, isSelected: (line: Line) => boolean, partners: Set<string> }} Focus */
/** @typedef {NonNullable<Scene["card"]>} Card */

/** Stroke width of the busiest line, in pixels. */
const MAX_LINE_WIDTH = 13;
/** Minimum rate for the full line width, in bytes per second. This keeps the lines of an idle cluster thin. */
const MIN_FULL_SCALE_RATE = 125_000;
/** With more lines than this, lines are drawn thinner and only highlighted lines get a rate tag. */
const MAX_UNCROWDED_LINES = 8;
const TAG_SIZE = { width: 90, height: 22 };
/** A point on the ring shows its host's containers as two rows of at most this many dots. */
const DOTS_PER_ROW = 3;
/** Minimum card width, in pixels, at which a card also shows its containers' rates. */
const MIN_WIDE_CARD_WIDTH = 180;
const STATE_LABELS = { good: "", warning: "has a warning", bad: "has problems", silent: "no response" };

/**
 * Determines which lines and containers to highlight for the selected object.
 * @param {Cluster} cluster
 * @param {string} selected
 * @param {string} search
 * @returns {Focus}
 */
export function computeFocus(cluster, selected, search) {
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
export function renderMap(scene, focus) {
  const { width, height, vertices, bundles, all, card, scope } = scene;
  const isHighlighted = (/** @type {Bundle} */ bundle) =>
    bundle.id === focus.selected || bundle.lines.some(focus.isSelected);
  const [anyHighlighted, tags] = [bundles.some(isHighlighted), selectTaggedBundles(scene, isHighlighted)];
  const maxRate = Math.max(MIN_FULL_SCALE_RATE, ...bundles.map((bundle) => leavesScope(bundle) ? 0 : bundle.rate));
  const style = (/** @type {Bundle} */ it) => ({
    maxRate,
    isDim: anyHighlighted && !isHighlighted(it),
    isTagged: tags.has(it),
  });
  const isGrouped = vertices.some((vertex) => vertex.kind === "group");
  const hint = isGrouped ? "Open a group to see its hosts. " : !card && hasDots(scene) ? "Dots are containers. " : "";
  return [
    h(
      "svg",
      { id: "map", width, height, role: "group", "aria-label": "Map of the cluster" },
      h(
        "g",
        {},
        bundles.toSorted((a, b) => +tags.has(a) - +tags.has(b)).map((it) => renderLine(scene, it, style(it), focus)),
      ),
      h("g", {}, vertices.map((vertex) => card ? renderCard(vertex, card, focus) : renderPoint(vertex, scene, focus))),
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
        all.length > bundles.length ? `${pluralize(all.length - bundles.length, "low-traffic line")} hidden. ` : "",
        scene.isPartial ? "Only each host's busiest paths are shown. " : "",
        "Thicker lines carry more traffic.",
      ),
    ),
  ];
}

/**
 * Returns the SVG path of a bundle's curve, and the coordinates of its midpoint.
 * @param {Scene} scene
 * @param {Bundle} bundle
 */
function curve({ bundles, vertices, width, height }, bundle) {
  const [a, b] = bundle.ends;
  const siblings = bundles.filter(({ ends }) => ends[0] === a && ends[1] === b);
  const spacing = Math.min(vertices.length < 5 ? 120 : 36, width / 5) / Math.hypot(b.x - a.x, b.y - a.y);
  const offset = (siblings.indexOf(bundle) - (siblings.length - 1) / 2) * spacing;
  // Bend lines towards the centre of the map, so that they do not cross other vertices.
  const bend = vertices.length < 5 ? 0 : 0.62;
  const x = Math.round((a.x + b.x) / 2 * (1 - bend) + width / 2 * bend + (a.y - b.y) * offset);
  const y = Math.round((a.y + b.y) / 2 * (1 - bend) + height / 2 * bend + (b.x - a.x) * offset);
  return { d: `M${a.x} ${a.y}Q${x} ${y} ${b.x} ${b.y}`, x: (a.x + b.x) / 4 + x / 2, y: (a.y + b.y) / 4 + y / 2 };
}

/**
 * Chooses the bundles that get a rate tag: all bundles on an uncrowded map, and otherwise only the highlighted
 * bundles. Tags that would overlap a vertex or another tag are skipped.
 * @param {Scene} scene
 * @param {(bundle: Bundle) => boolean} isHighlighted
 */
function selectTaggedBundles(scene, isHighlighted) {
  const occupied = scene.vertices.map(({ x, y, height }) => ({
    x,
    y,
    width: scene.card?.width ?? 22,
    height: height || 22,
  }));
  const candidates = scene.bundles.filter((bundle) =>
    scene.bundles.length <= MAX_UNCROWDED_LINES || isHighlighted(bundle)
  );
  return new Set(
    candidates.reverse().filter((bundle) => {
      const { x, y } = curve(scene, bundle);
      const isFree = occupied.every((it) =>
        Math.abs(it.x - x) > (it.width + TAG_SIZE.width) / 2 + 2 ||
        Math.abs(it.y - y) > (it.height + TAG_SIZE.height) / 2 + 2
      );
      return isFree && occupied.push({ x, y, ...TAG_SIZE });
    }),
  );
}

/**
 * @param {Scene} scene
 * @param {Bundle} bundle
 * @param {{ maxRate: number, isDim: boolean, isTagged: boolean }} style
 * @param {Focus} focus
 */
function renderLine(scene, bundle, { maxRate, isDim, isTagged }, focus) {
  const { ends: [a, b], state } = bundle;
  const { d, x, y } = curve(scene, bundle);
  const isCrowded = scene.bundles.length > MAX_UNCROWDED_LINES;
  const maxWidth = Math.min(MAX_LINE_WIDTH, scene.width / 40) * (isCrowded ? 0.6 : 1);
  const share = Math.min(1, bundle.rate / maxRate) ** (isCrowded ? 1 : 0.5);
  const width = state === "blocked" ? (isCrowded ? 3 : 4) : 1.2 + (maxWidth - 1.2) * share;
  const isNarrow = state !== "blocked" && bundle.lines.some((line) => line.mtuProblem);
  const fault = state === "blocked" ? "✕ blocked" : isNarrow && "MTU too low";
  const text = fault || (bundle.rate ? formatRate(bundle.rate) : "idle");
  const name = `${a.name} and ${b.name}: ${stateName(state)}, ${isNarrow ? fault : formatRate(bundle.rate)}`;
  return h(
    "g",
    {
      ...buttonAttributes(bundle.id, name, focus),
      class: classes(
        "line",
        state,
        isNarrow && "bad",
        isDim && "dim",
        isCrowded && "crowded",
        leavesScope(bundle) && "outward",
      ),
    },
    h("title", {}, name),
    h("path", { class: "reach", d }),
    stroke(d, state, width),
    isTagged && h(
      "g",
      { transform: `translate(${x} ${y})` },
      h("rect", {
        class: "tag",
        x: -TAG_SIZE.width / 2,
        y: -TAG_SIZE.height / 2,
        ...TAG_SIZE,
        rx: TAG_SIZE.height / 2,
      }),
      h("text", { "text-anchor": "middle", y: 4 }, text),
    ),
  );
}

/** @param {Bundle} bundle */
function leavesScope({ ends }) {
  return ends.some((end) => end.kind === "others");
}

/**
 * @param {Vertex} vertex
 * @param {Card} card
 * @param {Focus} focus
 */
function renderCard(vertex, card, focus) {
  const [{ width }, { height }] = [card, vertex];
  const state = stateOf(vertex);
  const corner = `translate(${vertex.x - width / 2} ${vertex.y - height / 2})`;
  return h(
    "g",
    { key: vertex.id, class: classes("card", state, !vertexMatches(vertex, focus) && "dim"), transform: corner },
    h(
      "g",
      vertexAttributes(vertex, focus),
      h("title", {}, vertex.name),
      h("rect", { class: "frame", width, height, rx: 10 }),
      stateIcon(state, 18, 19, 5),
      h("text", { class: "name", x: 31, y: 24 }, ellipsizeMiddle(shortName(vertex), width - 40, 8.4)),
      h(
        "text",
        { class: "subtitle", x: 13, y: 40 },
        subtitle(vertex).slice(width < MIN_WIDE_CARD_WIDTH ? 1 : 0).join(" · "),
      ),
    ),
    vertex.kind === "host"
      ? containerRows(vertex.hosts[0], card, focus)
      : vertex.kind === "group" && hostCells(vertex.hosts, card, focus),
  );
}

/**
 * Renders the container rows of a host's card. Selected and matching containers take priority, then the busiest.
 * @param {Host} host
 * @param {Card} card
 * @param {Focus} focus
 */
function containerRows({ containers }, { width, rows }, focus) {
  const isHighlighted = (/** @type {Container} */ it) =>
    it.id === focus.selected || focus.partners.has(it.id) || !!focus.search && containerMatches(it, focus);
  const available = containers.length > rows ? rows - 1 : rows;
  const shown = sortByRate(containers).sort((a, b) => +isHighlighted(b) - +isHighlighted(a)).slice(0, available);
  const row = (/** @type {Container} */ it, /** @type {number} */ number) =>
    h(
      "g",
      {
        ...buttonAttributes(
          it.id,
          `${it.name} in ${it.network}, ${formatContainerRate(it.host, it.traffic && it.rate)}`,
          focus,
        ),
        class: classes("container", isHighlighted(it) && "lit"),
        transform: `translate(6 ${CARD_HEADER_HEIGHT + 3 + number * CARD_ROW_HEIGHT})`,
      },
      h("title", {}, `${it.name} in ${it.network}`),
      h("rect", { width: width - 12, height: CARD_ROW_HEIGHT - 2, rx: 5 }),
      h("text", { x: 8, y: 15 }, ellipsizeMiddle(it.name, width - (width < MIN_WIDE_CARD_WIDTH ? 28 : 100), 7)),
      it.rate > 0 && width >= MIN_WIDE_CARD_WIDTH &&
        h("text", { class: "figure", x: width - 19, y: 15, "text-anchor": "end" }, formatRate(it.rate)),
    );
  const more = containers.length - shown.length;
  return [
    shown.sort((a, b) => compareNames(a.name, b.name)).map(row),
    (more > 0 || !containers.length) &&
    h(
      "text",
      { class: "note", x: 14, y: CARD_HEADER_HEIGHT + 18 + shown.length * CARD_ROW_HEIGHT },
      more ? `and ${more} more` : "no containers",
    ),
  ];
}

/**
 * Renders a square for each host of a group, with an opacity that increases with its traffic. The squares are not
 * focusable, so keyboard users reach the hosts by opening the group.
 * @param {Host[]} hosts
 * @param {Card} card
 * @param {Focus} focus
 */
function hostCells(hosts, card, focus) {
  const [width, height] = [card.width - 24, card.height - CARD_HEADER_HEIGHT - 11];
  let size = 18;
  while (size > 2 && Math.floor(width / size) * Math.floor(height / size) < hosts.length) size--;
  const columns = Math.floor(width / size);
  const maxRate = Math.max(MIN_FULL_SCALE_RATE, ...hosts.map((host) => host.sent + host.received));
  const side = size * 0.8;
  return hosts.map((host, number) =>
    h("rect", {
      key: host.id,
      "data-select": host.id,
      class: classes("cell", host.state, !hostMatches(host, focus) && "dim", host.id === focus.selected && "lit"),
      x: 13 + number % columns * size,
      y: CARD_HEADER_HEIGHT + 3 + Math.floor(number / columns) * size,
      width: side,
      height: side,
      rx: host.state === "good" ? 1 : side / 2,
      "fill-opacity": host.state === "good" &&
        (0.25 + 0.75 * Math.sqrt((host.sent + host.received) / maxRate)).toFixed(1),
    }, h("title", {}, host.name))
  );
}

/**
 * @param {Vertex} vertex
 * @param {Scene} scene
 * @param {Focus} focus
 */
function renderPoint(vertex, scene, focus) {
  const state = stateOf(vertex);
  const containers = vertex.kind === "host" && hasDots(scene) ? vertex.hosts[0].containers : [];
  const dots = Math.min(containers.length, DOTS_PER_ROW * 2);
  const start = 14 + (hasDots(scene) && vertex.kind === "host" ? DOTS_PER_ROW * 6 + 2 : 0);
  const [across, down] = [Math.abs(Math.cos(vertex.angle)), Math.abs(Math.sin(vertex.angle))];
  const available = Math.min((scene.width / 2 - 8) / across, (scene.height / 2 - 4) / down) - scene.radius - start;
  const isLeft = Math.cos(vertex.angle) < -0.01;
  const outwards = (/** @type {number} */ distance) => isLeft ? -distance : distance;
  const turn = (vertex.angle * 180 / Math.PI + (isLeft ? 180 : 0)).toFixed(1);
  return h(
    "g",
    {
      ...vertexAttributes(vertex, focus),
      class: classes("point", state, !vertexMatches(vertex, focus) && "dim"),
      transform: `translate(${vertex.x} ${vertex.y})`,
    },
    h("title", {}, `${vertex.name}: ${subtitle(vertex).join(" · ")}`),
    h("circle", { class: "frame", r: 11 }),
    stateIcon(state, 0, 0, vertex.kind === "host" ? 6 : 9),
    h(
      "g",
      { transform: `rotate(${turn})` },
      sortByRate(containers).slice(0, dots).map((it, number) =>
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
        ellipsizeMiddle(vertex.value ?? shortName(vertex), available, 7),
      ),
    ),
  );
}

/** @param {Scene} scene */
function hasDots({ radius }) {
  return radius > 150;
}

/**
 * Returns a vertex's display name, without the domain part of a host name.
 * @param {Vertex} vertex
 */
function shortName({ kind, name }) {
  return kind === "host" ? name.replace(/^([^.]*[^.\d][^.]*)\..*/, "$1") : name;
}

/**
 * Draws a host's status icon. Each state has its own shape, so that colour is not the only cue.
 * @param {Host["state"]} state
 * @param {number} x
 * @param {number} y
 * @param {number} r
 */
function stateIcon(state, x, y, r) {
  const d = {
    good: `m${-r} 0a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`,
    warning: `m0 ${-r - 1}l${r + 1} ${2 * r + 1}h${-2 * r - 2}z`,
    bad: `m${-r} ${-r}h${2 * r}v${2 * r}h${-2 * r}z`,
    silent: `m${-r} ${-r}l${2 * r} ${2 * r}m0 ${-2 * r}l${-2 * r} ${2 * r}`,
  }[state];
  return h("path", { class: "mark", d: `M${x} ${y}${d}` });
}

/**
 * @param {Vertex} vertex
 * @returns {Host["state"]}
 */
function stateOf({ kind, hosts }) {
  if (kind === "host") return hosts[0].state;
  if (kind === "others") return "good";
  if (hosts.some((host) => host.state === "silent" || host.state === "bad")) return "bad";
  return hosts.some((host) => host.state === "warning") ? "warning" : "good";
}

/** @param {Vertex} vertex */
function subtitle({ kind, hosts }) {
  const total = formatRate(hosts.reduce((sum, host) => sum + host.sent + host.received, 0));
  if (kind === "host") return [hosts[0].role, STATE_LABELS[hosts[0].state] || total];
  const unhealthy = hosts.filter((host) => host.state !== "good").length;
  return [pluralize(hosts.length, "host"), unhealthy ? `${unhealthy} unhealthy` : total];
}

/**
 * Returns the attributes that turn a vertex into a button. Activating it selects a host or opens a group.
 * @param {Vertex} vertex
 * @param {Focus} focus
 */
function vertexAttributes(vertex, focus) {
  const name = `${vertex.name}, ${subtitle(vertex).join(" · ")}`;
  if (vertex.kind === "host") return buttonAttributes(vertex.id, name, focus);
  return { key: vertex.id, "data-open": vertex.id, role: "button", tabindex: 0, "aria-label": `Open ${name}` };
}

/**
 * @param {Vertex} vertex
 * @param {Focus} focus
 */
function vertexMatches(vertex, focus) {
  return vertex.hosts.some((host) => hostMatches(host, focus));
}

/**
 * @param {Host} host
 * @param {Focus} focus
 */
function hostMatches(host, focus) {
  return !focus.search || matchesSearch(focus.search, [host.name, host.address, formatLabels(host.labels)]) ||
    host.containers.some((container) => containerMatches(container, focus));
}

/**
 * @param {Container} container
 * @param {Focus} focus
 */
function containerMatches({ name, network, endpoint, services }, { search }) {
  const serviceTexts = services.flatMap((it) => [it.name, ...it.addresses]);
  return matchesSearch(search, [name, network, ...endpoint?.addresses ?? [], ...serviceTexts]);
}
