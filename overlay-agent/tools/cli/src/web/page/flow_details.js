// Renders the details panel of a flow, and of a node or an edge of the dependency graph.

/** @import * as api from "./api.d.ts" */
/** @import { Edge, Graph, GraphNode } from "./dependencies.js" */

import { id, sortByRate } from "./cluster.js";
import { sortedPorts } from "./dependencies.js";
import { h } from "./dom.js";
import { flowId, flowRate, formatEnd, roundTrip, verdictOf } from "./flows.js";
import { formatBytes, formatLatency, formatRate, pluralize, stateName } from "./format.js";
import { listItem, propertyList, section, title } from "./panel.js";

const MAX_LISTED_EDGES = 50;

/** @type {(select: string, text: string) => import("./vnode.d.ts").Content} */
const link = (select, text) => h("button", { type: "button", "data-select": select }, text);

/**
 * @param {Graph | undefined} graph
 * @param {string} selected
 */
export function flowSelectionPanel(graph, selected) {
  if (!graph) return title("Loading", "neutral", "Collecting flows…");
  const [node, edge] = [graph.nodes.get(selected), graph.edges.get(selected)];
  if (node) return nodePanel(node);
  if (edge) return edgePanel(edge);
  const flow = graph.flows.find((it) => flowId(it) === selected);
  return flow ? flowPanel(flow) : title("No traffic", "neutral", "The selection has had no packets recently.");
}

/** @param {GraphNode} node */
function nodePanel(node) {
  const { kind, scope, name, members, rate } = node;
  const edges = sortByRate(node.edges).sort((a, b) => a.verdict.rank - b.verdict.rank);
  const edgeItems = (/** @type {"from" | "to"} */ own, /** @type {"from" | "to"} */ other) =>
    edges.filter((it) => it[own] === node).map((it) =>
      listItem(
        it.id,
        h("span", { class: `tone ${it.verdict.tone}` }, it[other].name),
        formatRate(it.rate),
        sortedPorts(it).slice(0, 4).map((port) => `${port.name} ${port.verdict.name}`).join(" · "),
      )
    );
  return [
    title(name, edges[0].verdict.tone, scope ? `${kind} in ${scope}` : kind),
    propertyList({
      Traffic: formatRate(rate),
      Service: kind === "service" && link(id("service", scope, name), "addresses and backends"),
    }),
    section("Clients", edgeItems("to", "from"), 0, MAX_LISTED_EDGES),
    section("Connects to", edgeItems("from", "to"), 0, MAX_LISTED_EDGES),
    section(
      "Members with traffic",
      sortByRate(members.values()).map((it) =>
        listItem(
          it.select,
          it.name,
          formatRate(it.rate),
          [it.node, ...it.addresses].filter((part) => part && part !== it.name).join(" · "),
        )
      ),
    ),
  ];
}

/** @param {Edge} edge */
function edgePanel(edge) {
  const { from, to, flows, verdict } = edge;
  const sent = (/** @type {"client" | "server"} */ end) =>
    formatRate(flows.reduce((sum, flow) => sum + flow[end].bytes_per_second, 0));
  return [
    title(`${from.name} → ${to.name}`, verdict.tone, pluralize(flows.length, "flow")),
    propertyList({
      Client: link(from.id, from.name),
      Server: link(to.id, to.name),
      "To the server": sent("client"),
      "To the client": sent("server"),
      Encryption: [...new Set(flows.map((it) => stateName(it.encryption)))].sort().join(", "),
    }),
    section(
      "Ports",
      sortedPorts(edge).map((it) =>
        listItem(
          null,
          h("span", { class: `tone ${it.verdict.tone}` }, it.name),
          formatRate(it.rate),
          `${pluralize(it.connections, "flow")} · ${it.verdict.tone === "good" ? it.verdict.name : it.verdict.text}`,
        )
      ),
    ),
    section(
      "Flows",
      flows.map((it) => listItem(flowId(it), flowName(it), formatRate(flowRate(it)), verdictOf(it).text)),
    ),
  ];
}

/** @param {api.Flow} flow */
function flowName({ client, server, protocol }) {
  return `${formatEnd(client, protocol)} → ${formatEnd(server, protocol)}`;
}

/** @param {api.Flow} flow */
function flowPanel(flow) {
  const { client, server, service, network, protocol } = flow;
  const verdict = verdictOf(flow);
  const end = (/** @type {api.Party} */ { name, node, address }) =>
    name && node ? [link(id("container", node, network, name), name), ` (${address}) on ${node}`] : address;
  const sent = (/** @type {api.Party} */ it) => `${formatRate(it.bytes_per_second)}, ${formatBytes(it.bytes)} in total`;
  return [
    title(flowName(flow), verdict.tone, `${protocol} in ${network}${flow.guessed ? "; the client is a guess" : ""}`),
    propertyList({
      Verdict: verdict.text,
      Client: end(client),
      Server: end(server),
      Service: service?.name && link(id("service", network, service.name), formatEnd(service, protocol)),
      Encryption: stateName(flow.encryption),
      "To the server": sent(client),
      "To the client": sent(server),
      "Round trip": formatLatency(roundTrip(flow)),
      Retransmits: protocol === "tcp" && `${(client.retransmits ?? 0) + (server.retransmits ?? 0)}`,
      Dropped: pluralize(client.dropped + server.dropped, "packet"),
    }),
  ];
}
