// Chooses the part of the dependency graph that is drawn, and arranges it in layers with clients above their servers.
// The positions depend on the names and the edges but not on the rates, so they are stable between refreshes.

/** @import { Edge, Graph, GraphNode } from "./dependencies.js" */

import { flowKeywords } from "./flows.js";
import { compareNames } from "./format.js";
import { matchesSearch } from "./search.js";

/**
 * A node, an edge's tag, or a point at which an edge crosses a row.
 * @typedef {{ x: number, y: number, width: number, height: number, row: number, above: Slot[], below: Slot[] }} Slot
 */
/** @typedef {{ edge: Edge, slots: Slot[], tag: Slot, isUpward: boolean }} Route `slots` run from top to bottom. */

const MAX_NODES = 20;
const MAX_EDGES = 28;
/** Maximum number of edges of one node, not counting the edges that are selected. */
const MAX_DEGREE = 10;
/** A hidden edge replaces a shown edge only if its rate is this many times as high. */
const HYSTERESIS = 4;
const NODE = { width: 164, height: 50 };
const TAG = { width: 100, height: 34 };
const SLOT_GAP = 14;
const MARGIN = 16;
/** The range of the distance between a row of nodes and the adjacent row of tags, in pixels. */
const ROW_PITCH = { min: 76, max: 115 };
const SWEEPS = 6;

/**
 * @param {Edge} edge
 * @param {string} search
 */
export function edgeMatches({ from, to, ports, flows }, search) {
  if (!search) return true;
  const portTexts = [...ports.values()].flatMap((it) => [it.name, it.verdict.name]);
  return matchesSearch(search, [
    from.name,
    from.scope,
    to.name,
    to.scope,
    ...portTexts,
    ...flows.flatMap(flowKeywords),
  ]);
}

/**
 * @param {Edge} edge
 * @param {string} selected
 */
export function touchesSelection({ id, from, to }, selected) {
  return [id, from.id, to.id].includes(selected);
}

/**
 * Returns the edges to draw. Selected, matching and failing edges take priority, then the busiest.
 * @param {Graph} graph
 * @param {{ selected: string, search: string }} focus
 * @param {Set<string>} shown The IDs of the edges that were drawn last.
 */
export function selectEdges({ edges }, { selected, search }, shown) {
  const ranked = [...edges.values()].map((edge) => ({
    edge,
    priority: 4 * +touchesSelection(edge, selected) + 2 * +edgeMatches(edge, search) + +(edge.verdict.tone === "bad"),
    weight: (edge.rate + 1) * (shown.has(edge.id) ? HYSTERESIS : 1),
  })).sort((a, b) => b.priority - a.priority || b.weight - a.weight);
  const nodes = new Set();
  /** @type {Edge[]} */
  const chosen = [];
  const isFull = (/** @type {GraphNode} */ node) =>
    chosen.filter((it) => it.from === node || it.to === node).length >= MAX_DEGREE;
  for (const { edge } of ranked) {
    if (chosen.length === MAX_EDGES) break;
    if (new Set([...nodes, edge.from, edge.to]).size > MAX_NODES) continue;
    if (!touchesSelection(edge, selected) && [edge.from, edge.to].some(isFull)) continue;
    nodes.add(edge.from).add(edge.to);
    chosen.push(edge);
  }
  return chosen.sort((a, b) => compareNames(a.id, b.id));
}

/**
 * Even rows hold the nodes and odd rows hold the tags. Each edge has a slot in every row that it crosses, so that it
 * passes no node and no other tag.
 * @param {Edge[]} edges
 * @param {{ width: number, height: number }} viewport
 */
export function layoutGraph(edges, viewport) {
  const layers = assignLayers(edges, Math.max(2, Math.floor(viewport.width / (NODE.width + 4 * SLOT_GAP))));
  /** @type {Slot[][]} */
  const rows = Array.from({ length: 2 * Math.max(0, ...layers.values()) + 1 }, () => []);
  const addSlot = (/** @type {number} */ row, size = { width: 2, height: row % 2 ? TAG.height : NODE.height }) => {
    /** @type {Slot} */
    const slot = { x: rows[row].length, y: 0, ...size, row, above: [], below: [] };
    rows[row].push(slot);
    return slot;
  };
  const nodes = new Map([...layers].map(([node, layer]) => [node, addSlot(2 * layer, NODE)]));
  const rowWidth = (/** @type {Slot[]} */ row) => row.reduce((sum, it) => sum + it.width + SLOT_GAP, -SLOT_GAP);
  const paths = edges.filter((it) => it.from !== it.to).map((edge) => {
    const ends = [edge.from, edge.to].flatMap((node) => nodes.get(node) ?? []);
    const [top, bottom] = ends.toSorted((a, b) => a.row - b.row);
    const between = Array.from({ length: bottom.row - top.row - 1 }, (_, index) => addSlot(top.row + 1 + index));
    const slots = [top, ...between, bottom];
    slots.slice(1).forEach((slot, index) => {
      slot.above.push(slots[index]);
      slots[index].below.push(slot);
    });
    return { edge, slots, isUpward: top !== ends[0] };
  });
  // Short edges have the fewest rows to choose from, so their tags are placed first.
  /** @type {Route[]} */
  const routes = paths.sort((a, b) => a.slots.length - b.slots.length).map((path) => {
    const [tag] = path.slots.filter((it) => it.row % 2).sort((a, b) => rowWidth(rows[a.row]) - rowWidth(rows[b.row]));
    tag.width = TAG.width;
    return { ...path, tag };
  });
  const width = Math.max(viewport.width, ...rows.map((row) => rowWidth(row) + 2 * MARGIN));
  arrange(rows, width);
  for (const route of routes) straighten(route, rows, width);
  const fitting = (viewport.height - NODE.height - 2 * MARGIN) / Math.max(1, rows.length - 1);
  const pitch = Math.floor(Math.min(ROW_PITCH.max, Math.max(ROW_PITCH.min, fitting)));
  const height = Math.max(viewport.height, (rows.length - 1) * pitch + NODE.height + 2 * MARGIN);
  for (const slot of rows.flat()) slot.y = Math.round(height / 2 + (slot.row - (rows.length - 1) / 2) * pitch);
  return { width, height, nodes, routes };
}

/**
 * Puts each node into the first layer below all of its clients that is not full. A cycle is broken at the node with the
 * fewest unplaced clients.
 * @param {Edge[]} edges
 * @param {number} capacity
 */
function assignLayers(edges, capacity) {
  /** @type {Map<GraphNode, number>} */
  const layers = new Map();
  const links = edges.filter((it) => it.from !== it.to);
  const pending = [...new Set(edges.flatMap((it) => [it.from, it.to]))].sort((a, b) => compareNames(a.id, b.id));
  const waiting = (/** @type {GraphNode} */ node) =>
    links.filter((it) => it.to === node && !layers.has(it.from)).length;
  const placed = (/** @type {GraphNode} */ node) =>
    links.flatMap(({ from, to }) =>
      (to === node ? layers.get(from) : from === node ? layers.get(to) : undefined) ?? []
    );
  while (pending.length) {
    const [node] = pending.toSorted((a, b) => waiting(a) - waiting(b) || placed(b).length - placed(a).length);
    pending.splice(pending.indexOf(node), 1);
    let layer = Math.max(-1, ...placed(node)) + 1;
    while ([...layers.values()].filter((it) => it === layer).length >= capacity) layer++;
    layers.set(node, layer);
  }
  return layers;
}

/**
 * Orders each row by the mean position of the slots' neighbours, which reduces crossings, and then centres the graph.
 * @param {Slot[][]} rows
 * @param {number} width
 */
function arrange(rows, width) {
  const mean = (/** @type {Slot[]} */ slots) => slots.reduce((sum, it) => sum + it.x, 0) / slots.length;
  const align = (/** @type {Slot[]} */ row, /** @type {(slot: Slot) => Slot[]} */ neighbours) => {
    for (const slot of row) if (neighbours(slot).length) slot.x = mean(neighbours(slot));
    separate(row.sort((a, b) => a.x - b.x), width);
  };
  for (const row of rows) row.forEach((slot, index) => slot.x = width * (index + 0.5) / row.length);
  for (let sweep = 0; sweep < SWEEPS; sweep++) {
    for (const row of rows) align(row, (slot) => slot.above);
    for (const row of rows.toReversed()) align(row, (slot) => slot.below);
  }
  for (let sweep = 0; sweep < SWEEPS; sweep++) {
    for (const row of rows) align(row, (slot) => [...slot.above, ...slot.below]);
  }
  const slots = rows.flat();
  const [left, right] = [Math.min(...slots.map((it) => it.x)), Math.max(...slots.map((it) => it.x))];
  const [centre, room] = [(left + right) / 2, width - NODE.width - 2 * MARGIN];
  if (right - left > room) return;
  const stretch = Math.min(1.7, room / Math.max(1, right - left));
  for (const slot of slots) slot.x = Math.round(width / 2 + (slot.x - centre) * stretch);
}

/**
 * Moves the slots between an edge's nodes onto one vertical line, as far as their neighbours in each row allow.
 * @param {Route} route
 * @param {Slot[][]} rows
 * @param {number} width
 */
function straighten({ slots, tag }, rows, width) {
  const ranges = slots.slice(1, -1).map((slot) => {
    const row = rows[slot.row];
    const [left, right] = [-1, 1].map((side) => row[row.indexOf(slot) + side]);
    const min = (left ? left.x + left.width / 2 + SLOT_GAP : MARGIN) + slot.width / 2;
    const max = (right ? right.x - right.width / 2 - SLOT_GAP : width - MARGIN) - slot.width / 2;
    return { slot, min, max };
  });
  const x = Math.min(...ranges.map((it) => it.max), Math.max(tag.x, ...ranges.map((it) => it.min)));
  for (const { slot, min, max } of ranges) slot.x = Math.min(max, Math.max(min, x));
}

/**
 * Moves the slots of a sorted row as little as possible so that they do not overlap and stay within `width`. This is an
 * isotonic regression, solved by pooling adjacent violators.
 * @param {Slot[]} row
 * @param {number} width
 */
function separate(row, width) {
  let total = -SLOT_GAP;
  const offsets = row.map((slot) => (total += slot.width + SLOT_GAP) - slot.width / 2);
  /** @type {{ sum: number, count: number }[]} */
  const pools = [];
  row.forEach((slot, index) => {
    const pool = { sum: slot.x - offsets[index], count: 1 };
    for (let last; (last = pools.at(-1)) && last.sum / last.count > pool.sum / pool.count; pools.pop()) {
      pool.sum += last.sum;
      pool.count += last.count;
    }
    pools.push(pool);
  });
  const shifts = pools.flatMap(({ sum, count }) => Array(count).fill(sum / count));
  row.forEach((slot, index) =>
    slot.x = Math.round(offsets[index] + Math.max(MARGIN, Math.min(width - MARGIN - total, shifts[index])))
  );
}
