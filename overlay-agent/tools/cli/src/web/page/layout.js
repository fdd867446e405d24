// Computes the layout of the cluster map. A small cluster is drawn as one card per host, and a medium cluster as points
// on a ring. The hosts of a large cluster are combined into groups that the user can open.

/** @import { Cluster, Host, Line } from "./cluster.js" */

import { id, sortByRate } from "./cluster.js";
import { compareNames, pluralize } from "./format.js";

/**
 * A vertex of the map: one host, a group of hosts, or all hosts outside the open group.
 * @typedef {object} Vertex
 * @property {"host" | "group" | "others"} kind
 * @property {string} id
 * @property {string} name
 * @property {string} [value] The label value that the hosts of a group share.
 * @property {Host[]} hosts
 * @property {number} x
 * @property {number} y
 * @property {number} angle
 * @property {number} height Height of the vertex's card in pixels, or 0 if it is drawn as a point.
 */

/**
 * All lines with the same state between two vertices, which are drawn as a single line.
 * @typedef {object} Bundle
 * @property {string} id
 * @property {[Vertex, Vertex]} ends
 * @property {string} state
 * @property {Line[]} lines
 * @property {number} rate
 */

/** @typedef {{ name: string, hosts: Set<string> }} Scope */
/** @typedef {ReturnType<typeof computeLayout>} Scene */

const MAX_CARDS = 8;
const MAX_RING_POINTS = 64;
const MAX_GROUPS = 12;
/** Maximum number of bundles drawn in each layout, not counting the bundles of the selected object. */
const MAX_BUNDLES = { cards: 30, ring: 48 };
/** Minimum distance between two labelled points along the ring, in pixels. */
const RING_POINT_SPACING = 19;

/** Height of a card's header, in pixels. */
export const CARD_HEADER_HEIGHT = 46;
export const CARD_ROW_HEIGHT = 24;
const MAX_CARD_ROWS = 7;

/**
 * @param {Cluster} cluster
 * @param {{ width: number, height: number }} viewport
 * @param {Scope | undefined} scope
 * @param {(line: Line) => boolean} isSelected
 */
export function computeLayout(cluster, { width, height: availableHeight }, scope, isSelected) {
  const all = [...cluster.hosts.values()];
  const inside = all.filter((host) => scope?.hosts.has(host.name) ?? true);
  const others = all.filter((host) => scope && !scope.hosts.has(host.name));
  const height = Math.round(Math.min(Math.max(availableHeight, 560), width * 1.25));
  const radius = Math.min(width / 2 - Math.min(125, width / 4), height / 2 - Math.min(105, width / 4));
  const isGrouped =
    inside.length > Math.max(MAX_GROUPS, Math.min(MAX_RING_POINTS, 2 * Math.PI * radius / RING_POINT_SPACING));
  const vertices = isGrouped ? groupHosts(inside) : inside.map((host) => createVertex("host", host.name, [host]));
  if (others.length) vertices.push(createVertex("others", pluralize(others.length, "other"), others));
  const card = isGrouped || vertices.length <= MAX_CARDS ? layOutCards(vertices, width, height, isGrouped) : undefined;
  for (const vertex of vertices) {
    const rows = { host: vertex.hosts[0].containers.length || 1, group: MAX_CARD_ROWS, others: 0 }[vertex.kind];
    if (card) vertex.height = CARD_HEADER_HEIGHT + Math.min(rows, card.rows) * CARD_ROW_HEIGHT + 10;
  }
  if (!card) layOutEllipse(vertices, width, height, radius, radius);
  const bundles = selectVisibleBundles(
    bundleLines(cluster, vertices),
    card ? MAX_BUNDLES.cards : Math.min(MAX_BUNDLES.ring, radius / 5),
    isSelected,
  );
  return { width, height, radius, vertices, card, scope, isPartial: cluster.omitted.links > 0, ...bundles };
}

/**
 * @param {Vertex["kind"]} kind
 * @param {string} name
 * @param {Host[]} hosts
 * @returns {Vertex}
 */
function createVertex(kind, name, hosts) {
  return { kind, id: id(kind, name), name, hosts, x: 0, y: 0, angle: 0, height: 0 };
}

/**
 * Groups the hosts by the label that yields the most groups, up to `MAX_GROUPS`. If no label yields at least three
 * groups, splits the hosts into ranges by name.
 * @param {Host[]} hosts
 */
function groupHosts(hosts) {
  const partitions = Object.keys(hosts[0].labels).map((key) => {
    const values = [...new Set(hosts.map((host) => host.labels[key]))];
    return { key, values: values.every((value) => value !== undefined) && values.length <= MAX_GROUPS ? values : [] };
  });
  const [best] = partitions.sort((a, b) => b.values.length - a.values.length);
  if (best?.values.length > 2) {
    const hostsWithValue = (/** @type {string} */ value) => hosts.filter((host) => host.labels[best.key] === value);
    return best.values.sort(compareNames).map((value) => ({
      ...createVertex("group", `${best.key} ${value}`, hostsWithValue(value)),
      value,
    }));
  }
  const size = Math.ceil(hosts.length / 100) * 10;
  return Array.from({ length: Math.ceil(hosts.length / size) }, (_, number) => {
    const part = hosts.slice(number * size, (number + 1) * size);
    return createVertex("group", nameRange(part[0].name, part[part.length - 1].name), part);
  });
}

/**
 * Formats a range of names. For example, `node-1` and `node-100` give `node-1 … 100`.
 * @param {string} first
 * @param {string} last
 */
function nameRange(first, last) {
  const stem = first.replace(/\d+$/, "");
  return first === last ? first : `${first} … ${last.startsWith(stem) ? last.slice(stem.length) : last}`;
}

/**
 * Positions the vertices as the largest cards that do not overlap. Returns the card size, or `undefined` if even the
 * smallest cards do not fit.
 * @param {Vertex[]} vertices
 * @param {number} width
 * @param {number} height
 * @param {boolean} isGrouped
 */
function layOutCards(vertices, width, height, isGrouped) {
  const max = Math.max(1, ...vertices.map(({ kind, hosts }) => kind === "host" ? hosts[0].containers.length : 2));
  for (const cardWidth of [240, 210, 180, 156, 128]) {
    for (let rows = isGrouped ? 3 : Math.min(max, MAX_CARD_ROWS); rows >= Math.min(max, 2); rows--) {
      const card = { width: cardWidth, height: CARD_HEADER_HEIGHT + rows * CARD_ROW_HEIGHT + 10, rows };
      const edge = Math.min(20, width / 40);
      const [radiusX, radiusY] = [(width - card.width) / 2 - edge, (height - card.height) / 2 - edge];
      layOutEllipse(
        vertices,
        width,
        height,
        Math.min(radiusX, vertices.length < 5 ? 330 : 520),
        Math.min(radiusY, 330),
      );
      const gap = vertices.length < 5 ? Math.min(110, width / 7) : 12;
      const overlaps = (/** @type {Vertex} */ a, /** @type {Vertex} */ b) =>
        a !== b && Math.abs(a.x - b.x) < card.width + gap && Math.abs(a.y - b.y) < card.height + gap;
      if (!vertices.some((a) => vertices.some((b) => overlaps(a, b)))) return card;
    }
  }
}

/**
 * Positions the vertices on an ellipse, stretched so that they fill its bounding box.
 * @param {Vertex[]} vertices
 * @param {number} width
 * @param {number} height
 * @param {number} radiusX
 * @param {number} radiusY
 */
function layOutEllipse(vertices, width, height, radiusX, radiusY) {
  const step = 2 * Math.PI / vertices.length;
  const first = -Math.PI / 2 - (vertices.length % 2 ? 0 : step / 2);
  for (const [number, vertex] of vertices.entries()) vertex.angle = first + number * step;
  const fill = (/** @type {(angle: number) => number} */ part, /** @type {number} */ angle) => {
    if (radiusX === radiusY) return part(angle);
    const parts = vertices.map((vertex) => part(vertex.angle));
    const [min, max] = [Math.min(...parts), Math.max(...parts)];
    return max - min < 0.01 ? 0 : 2 * (part(angle) - min) / (max - min) - 1;
  };
  for (const vertex of vertices) {
    vertex.x = Math.round(width / 2 + radiusX * fill(Math.cos, vertex.angle));
    vertex.y = Math.round(height / 2 + radiusY * fill(Math.sin, vertex.angle));
  }
}

/**
 * @param {Cluster} cluster
 * @param {Vertex[]} vertices
 */
function bundleLines(cluster, vertices) {
  const vertexByHost = new Map(vertices.flatMap((vertex) => vertex.hosts.map((host) => [host, vertex])));
  /** @type {Map<string, Bundle>} */
  const bundles = new Map();
  for (const line of cluster.lines.values()) {
    const [a, b] = line.ends.map((end) => vertexByHost.get(end));
    if (!a || !b || a === b) continue;
    /** @type {[Vertex, Vertex]} */
    const ends = a.id < b.id ? [a, b] : [b, a];
    const isBetweenHosts = a.kind === "host" && b.kind === "host";
    const key = isBetweenHosts ? line.id : id("bundle", ends[0].name, ends[1].name, line.state);
    const found = bundles.get(key) ?? { id: key, ends, state: line.state, lines: [], rate: 0 };
    found.lines.push(line);
    found.rate += line.rate;
    bundles.set(key, found);
  }
  return [...bundles.values()];
}

/**
 * Chooses the bundles to draw: the selected, the blocked, the busiest, and the busiest unencrypted bundles. The result
 * is sorted by state and ID, so that the drawing order stays stable when rates change.
 * @param {Bundle[]} all
 * @param {number} max
 * @param {(line: Line) => boolean} isSelected
 */
function selectVisibleBundles(all, max, isSelected) {
  const ranked = sortByRate(all);
  const chosen = new Set([
    ...ranked.filter((bundle) => bundle.rate > 0 || all.length <= max).slice(0, max),
    ...ranked.filter((bundle) => bundle.state === "plain" && bundle.rate > 0).slice(0, max / 4),
    ...ranked.filter((bundle) => bundle.state === "blocked").slice(0, max),
    ...ranked.filter((bundle) => bundle.lines.some(isSelected)),
  ]);
  const order = (/** @type {Bundle} */ bundle) =>
    `${["encrypted", "plain", "blocked"].indexOf(bundle.state)}${bundle.id}`;
  return { bundles: [...chosen].sort((a, b) => compareNames(order(a), order(b))), all };
}
