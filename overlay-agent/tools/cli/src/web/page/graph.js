// Renders the dependency graph as SVG, from the layout that `graph_layout.js` computes.

/** @import { Edge, Graph, GraphNode } from "./dependencies.js" */
/** @import { Route, Slot } from "./graph_layout.js" */

import { sortedPorts } from "./dependencies.js";
import { h } from "./dom.js";
import { formatRate, pluralize } from "./format.js";
import { edgeMatches, layoutGraph, touchesSelection } from "./graph_layout.js";
import { choiceButtons } from "./panel.js";
import { buttonAttributes, classes, ellipsizeMiddle, stroke } from "./svg.js";
import { GROUPINGS } from "./view_state.js";

/** @typedef {{ selected: string, search: string }} Focus */

const LINE_WIDTH = { min: 1.4, max: 6 };
/** Minimum rate for the full line width, in bytes per second. */
const MIN_FULL_SCALE_RATE = 125_000;
/** With more edges than this, the edges that do not fail are drawn fainter. */
const MAX_UNCROWDED_EDGES = 12;
const ARROW_LENGTH = 10;
const TOOLBAR_HEIGHT = 38;
const LEGEND = { good: "forwarded", plain: "unencrypted", blocked: "failing" };

/**
 * @param {Graph} graph
 * @param {Edge[]} edges The edges to draw.
 * @param {{ width: number, height: number }} viewport
 * @param {Focus} focus
 */
export function renderGraph(graph, edges, viewport, focus) {
  const groups = new Set(edges.flatMap((it) => [it.from, it.to])).size;
  const toolbar = h(
    "div",
    { key: "toolbar", class: "toolbar" },
    h("span", { class: "faint" }, "Group by"),
    choiceButtons("grouping", "Grouping", GROUPINGS, graph.grouping),
    edges.length < graph.edges.size &&
      h(
        "span",
        { class: "faint" },
        `Showing ${groups} of ${pluralize(graph.nodes.size, "group")} `,
        `and ${edges.length} of ${pluralize(graph.edges.size, "arrow")}. Search or select a group to see others.`,
      ),
  );
  if (!edges.length) {
    return [toolbar, h("p", { class: "empty" }, "No container has exchanged packets since monitoring started.")];
  }
  const { width, height, nodes, routes } = layoutGraph(edges, {
    ...viewport,
    height: viewport.height - TOOLBAR_HEIGHT,
  });
  const hasSelection = edges.some((it) => touchesSelection(it, focus.selected));
  const lit = edges.filter((it) => hasSelection ? touchesSelection(it, focus.selected) : edgeMatches(it, focus.search));
  const maxRate = Math.max(MIN_FULL_SCALE_RATE, ...routes.map((it) => it.edge.rate));
  const isLit = (/** @type {GraphNode} */ node) => lit.some((it) => it.from === node || it.to === node);
  const sorted = [...nodes].sort(([, a], [, b]) => a.y - b.y || a.x - b.x);
  return [
    toolbar,
    h(
      "div",
      { key: "graph", class: "scroll" },
      h(
        "svg",
        { id: "graph", width, height, role: "group", "aria-label": "Dependency graph" },
        h("g", {}, sorted.map(([node, slot]) => renderNode(node, slot, !isLit(node), focus))),
        h(
          "g",
          { class: routes.length > MAX_UNCROWDED_EDGES && "crowded-edges" },
          routes.map((route) => renderEdge(route, maxRate, !lit.includes(route.edge), focus)),
        ),
      ),
    ),
    h(
      "div",
      { key: "legend", class: "legend" },
      Object.entries(LEGEND).map(([state, text]) =>
        h("span", {}, h("svg", { width: 34, height: 10, class: state }, stroke("M3 5H31", state, 3)), text)
      ),
      h(
        "span",
        { class: "faint" },
        "Arrows point from clients to servers. Thicker arrows carry more traffic.",
      ),
    ),
  ];
}

/**
 * @param {GraphNode} node
 * @param {Slot} slot
 * @param {boolean} isDim
 * @param {Focus} focus
 */
function renderNode(node, { x, y, width, height }, isDim, focus) {
  const { kind, scope, name, members, edges } = node;
  const internal = edges.find((it) => it.from === it.to);
  const isFailing = internal?.verdict.tone === "bad";
  const count = members.size > 1 || kind === "outside" ? ` ×${members.size}` : "";
  const prefix = scope && kind !== "service" ? `${scope}/` : "";
  const subtitle = isFailing ? `✕ ${internal.verdict.name} inside` : `${kind}${count}`;
  const label = `${prefix}${name}, ${subtitle}, ${formatRate(node.rate)}`;
  return h(
    "g",
    {
      ...buttonAttributes(node.id, label, focus),
      class: classes(
        "card",
        isFailing ? "bad" : "good",
        ["outside", "hosts"].includes(kind) && "outside",
        isDim && "dim",
      ),
      transform: `translate(${x - width / 2} ${y - height / 2})`,
    },
    h("title", {}, label),
    h("rect", { class: "frame", width, height, rx: 10 }),
    h(
      "text",
      { class: "name", x: width / 2, y: 22, "text-anchor": "middle" },
      ellipsizeMiddle(prefix + name, width - 12, 8.4),
    ),
    h("text", { class: "subtitle", x: width / 2, y: 39, "text-anchor": "middle" }, subtitle, internal && " ↻"),
  );
}

/**
 * Returns the x coordinate at which an edge meets a slot. The edges of a node are spread along its side.
 * @param {Slot} slot
 * @param {Slot[]} side The neighbours on that side of `slot`.
 * @param {Slot} neighbour
 */
function anchor({ x, width }, side, neighbour) {
  const position = side.filter((it) => it.x < neighbour.x).length - (side.length - 1) / 2;
  return Math.round(x + position * Math.min(30, (width - 20) / side.length));
}

/**
 * @param {Route} route
 * @param {number} maxRate
 * @param {boolean} isDim
 * @param {Focus} focus
 */
function renderEdge({ edge, slots, tag, isUpward }, maxRate, isDim, focus) {
  const { from, to, verdict, rate } = edge;
  const points = slots.slice(1).flatMap((lower, index) => {
    const upper = slots[index];
    return [
      { x: anchor(upper, upper.below, lower), y: upper.y + upper.height / 2 },
      { x: anchor(lower, lower.above, upper), y: lower.y - lower.height / 2 },
    ];
  });
  if (isUpward) points.reverse();
  const [tip, back] = [{ ...points[points.length - 1] }, isUpward ? ARROW_LENGTH : -ARROW_LENGTH];
  points[points.length - 1].y += back;
  const d = points.map(({ x, y }, index) => {
    if (!index) return `M${x} ${y}`;
    const middle = (points[index - 1].y + y) / 2;
    return `C${points[index - 1].x} ${middle} ${x} ${middle} ${x} ${y}`;
  }).join("");
  const isFailing = verdict.tone === "bad";
  const state = isFailing ? "blocked" : edge.isPlain ? "plain" : "good";
  const width = Math.max(
    isFailing ? 3 : 0,
    LINE_WIDTH.min + (LINE_WIDTH.max - LINE_WIDTH.min) * Math.sqrt(rate / maxRate),
  );
  const wing = 4 + width / 2;
  const ports = [...new Set(sortedPorts(edge).map((it) => it.name))];
  const portText = ports[0] + (ports.length > 1 ? ` +${ports.length - 1}` : "");
  const status = isFailing
    ? `✕ ${verdict.name}`
    : verdict.name === "audited"
    ? "would be denied"
    : rate
    ? formatRate(rate)
    : "idle";
  const label = `${from.name} to ${to.name}: ${portText}, ${status}`;
  return h(
    "g",
    { ...buttonAttributes(edge.id, label, focus), class: classes("line", state, isFailing && "bad", isDim && "dim") },
    h("title", {}, label),
    h("path", { class: "reach", d }),
    stroke(d, state, width),
    h("path", { class: "arrow", d: `M${tip.x} ${tip.y}l${wing} ${back}h${-2 * wing}z` }),
    h(
      "g",
      { transform: `translate(${tag.x} ${tag.y})`, "text-anchor": "middle" },
      h("rect", { class: "tag", x: -tag.width / 2, y: -tag.height / 2, width: tag.width, height: tag.height, rx: 10 }),
      h("text", { y: -2 }, portText),
      h("text", { class: "subtitle", y: 11 }, status),
    ),
  );
}
