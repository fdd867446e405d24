// Renders the side panel with details about the selected object.

/** @import * as api from "./api.d.ts" */
/** @import { Cluster, Container, Host, Line } from "./cluster.js" */
/** @import { Content } from "./vnode.d.ts" */
/** @import { Bundle, Scene } from "./layout.js" */
/** @import { FeedItem } from "./feed.js" */
/** @import { Graph } from "./dependencies.js" */
/** @import { ViewState } from "./view_state.js" */

import { blockedPathProblems, id, sortByRate } from "./cluster.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { flaggedFlows, formatLatency, formatPercent, formatRate, NONE, pluralize, stateName } from "./format.js";
import { flowSelectionPanel } from "./flow_details.js";
import { listItem, MAX_LIST_ITEMS, meter, problemSection, propertyList, section, title } from "./panel.js";
import { findObjects } from "./search.js";
import { servicePanel } from "./service_details.js";
import { FLOW_KINDS } from "./view_state.js";

/**
 * @param {Cluster} cluster
 * @param {ViewState} state
 * @param {{ scene: Scene, feed: FeedItem[], graph: Graph | undefined, history: Content }} sources
 */
export function renderDetails(cluster, { selected, search }, { scene, feed, graph, history }) {
  if (!selected) return clusterPanel(cluster, feed, search.trim(), history);
  const [kind, name] = JSON.parse(selected);
  const service = cluster.services.get(selected);
  const host = kind === "host" && cluster.hosts.get(name);
  const line = cluster.lines.get(selected);
  const container = cluster.containers.get(selected);
  const bundle = scene.all.find((bundle) => bundle.id === selected);
  return [
    h(
      "button",
      { type: "button", class: "close", "data-select": "", "aria-label": "Close", title: "Close (Esc)" },
      "✕",
    ),
    host && hostPanel(cluster, host, history) || line && linePanel(cluster, line) ||
    container && containerPanel(cluster, container, history) ||
    service && servicePanel(cluster, service) || FLOW_KINDS.includes(kind) && flowSelectionPanel(graph, selected) ||
    bundle && bundlePanel(cluster, bundle) ||
    title(
      "Not found",
      "neutral",
      `The selected ${["line", "bundle"].includes(kind) ? "path" : kind} no longer exists.`,
    ),
  ];
}

/**
 * @param {Cluster} cluster
 * @param {FeedItem[]} feed
 * @param {string} search
 * @param {Content} history
 */
function clusterPanel(cluster, feed, search, history) {
  const { lines, overview } = cluster;
  const problems = overview.causes;
  return [
    title(
      problems.length ? pluralize(problems.length, "problem") : "No problems",
      problems.some((it) => it.severity !== "warning") ? "bad" : problems.length ? "warning" : "good",
      `As seen from ${overview.node}. Select a host, a line or a container for details.`,
    ),
    search &&
    section("Search results", findObjects(cluster, search).map((it) => listItem(it.id, it.name, it.kind, it.note))),
    problemSection(problems.toSorted((a, b) => +(a.severity === "warning") - +(b.severity === "warning")), false),
    history,
    section(
      "Busiest paths",
      sortByRate(lines.values()).filter((line) => line.rate).slice(0, 3).map((it) => lineItem(it)),
    ),
    section("Recent events", feed.map(({ time, text, tone }) => eventItem(time, text, tone))),
  ];
}

/**
 * @param {Cluster} cluster
 * @param {Host} host
 * @param {Content} history
 */
function hostPanel({ overview }, host, history) {
  const { report } = host;
  const device = report?.load.device;
  const speed = device?.speed_megabits;
  const lines = sortByRate(host.lines).sort((a, b) => +(b.state === "blocked") - +(a.state === "blocked"));
  const isListed = (/** @type {api.Problem} */ { message }) => host.problems.some((it) => it.message.includes(message));
  const blocked = report ? blockedPathProblems(host.lines).filter((it) => !isListed(it)) : [];
  return [
    title(host.name, host.state, `${host.role}, version ${host.software}, ${host.address}`),
    problemSection([...host.problems, ...blocked]),
    propertyList({
      "Last seen": format.lastSeen(host, overview.time),
      Sent: device && formatRate(host.sent),
      Received: device && formatRate(host.received),
      "Link usage": device &&
        (speed ? meter(device.used_percent, ` of ${formatRate(speed * 125_000)}`) : "speed unknown"),
      "Soft interrupts": report && meter(report.load.soft_interrupts_percent, " of one CPU"),
      "Queue drops": device && `${device.dropped_per_second}/s on ${device.name}`,
      Keys: report &&
        (report.epoch === overview.epoch.number ? format.describeKeys(overview) : `epoch ${report.epoch}`),
      Labels: format.formatLabels(host.labels),
    }),
    history,
    section("Paths", lines.map((line) => lineItem(line, host))),
    overview.hosts.length > MAX_LIST_ITEMS && lines.length > 0 &&
    h("button", { type: "button", class: "action", "data-open": host.id }, "Show this host and its busiest peers"),
    section(
      "Containers",
      sortByRate(host.containers).map((it) =>
        listItem(it.id, it.name, it.rate ? formatRate(it.rate) : report ? "idle" : "unknown", it.network)
      ),
    ),
    report?.traffic && dropSection(flaggedFlows(report.traffic), report.traffic.drops),
    eventSection(report?.events ?? []),
  ];
}

/**
 * @param {Cluster} cluster
 * @param {Line} line
 */
function linePanel({ overview }, line) {
  const { ends, network } = line;
  const links = line.links.flatMap((link) => link ?? []);
  const isEnd = (/** @type {api.Party} */ party) => ends.some((end) => end.name === party.node);
  const isBetween = (/** @type {api.Flow} */ { client, server }) =>
    isEnd(client) && isEnd(server) && client.node !== server.node;
  const containerPairs = ends[0].containers.flatMap((container) =>
    (container.traffic?.partners ?? []).filter((it) => it.node === ends[1].name && it.encryption === network).map((
      it,
    ) => (
      { container, name: it.name, rate: it.per_second.sent_bytes + it.per_second.received_bytes }
    ))
  );
  const isRelevant = (/** @type {api.Event} */ event, /** @type {number} */ end) =>
    event.kind !== "service" && isAboutNode(event, ends[1 - end].name) ||
    event.kind === "keys" && network === "encrypted" && !end;
  const plain = {
    severity: "warning",
    message: "This traffic is not encrypted.",
    remedy: "to encrypt it, run `overlay network update --encrypted NAME` on a manager",
  };
  return [
    title(
      `${ends[0].name} and ${ends[1].name}`,
      line.state,
      `${line.state === "blocked" ? "blocked: " : ""}${stateName(network)} networks`,
    ),
    problemSection([
      ...ends.flatMap((end) => end.silence ?? []),
      ...blockedPathProblems([line]),
      ...line.mtuProblem ? [line.mtuProblem] : [],
      ...network === "plain" ? [plain] : [],
    ]),
    propertyList({
      [`To ${ends[1].name}`]: formatRate(line.rates[0]),
      [`To ${ends[0].name}`]: formatRate(line.rates[1]),
      ...worstLinkStats(links),
      Keys: network === "plain" || links.some((link) => link.closed) ? "none" : format.describeKeys(overview),
    }),
    section("Routes", [0, 1].flatMap((end) => routeItems(line.links[end]))),
    section(
      "Traffic between containers",
      sortByRate(containerPairs).map((it) =>
        listItem(it.container.id, `${it.container.name} ↔ ${it.name}`, formatRate(it.rate))
      ),
    ),
    dropSection(ends.flatMap((end) => flaggedFlows(end.report?.traffic)).filter(isBetween), []),
    eventSection(ends.flatMap((end, number) => end.report?.events.filter((event) => isRelevant(event, number)) ?? [])),
  ];
}

/**
 * Describes how a host reaches its peer. Hosts before release 0.5 report no route.
 * @param {api.Link | undefined} link
 * @returns {Content[]}
 */
function routeItems(link) {
  if (!link?.route) return [];
  const { address, transport, explanation } = link.route;
  const name = `To ${link.peer}`;
  if (!address) return [listItem(null, name, "no path", explanation)];
  const protocol = link.network === "plain" ? "VXLAN" : transport === "udp" ? "ESP in UDP" : transport.toUpperCase();
  // Only ESP in UDP uses the route's port.
  const destination = protocol === "ESP in UDP" ? address : address.replace(/^\[|\]?:\d+$/g, "");
  return [listItem(null, name, destination, `${protocol} · MTU ${link.mtu ?? NONE} · ${explanation}`)];
}

/**
 * @param {Cluster} cluster
 * @param {Bundle} bundle
 */
function bundlePanel({ overview, omitted }, { ends, state, lines, rate: total }) {
  const links = lines.flatMap((line) => line.links).flatMap((link) => link ?? []);
  const sides = ends.map((end) => new Set(end.hosts.map((host) => host.name)));
  const isBetween = (/** @type {api.Flow} */ { client, server }) =>
    sides.every((side) => side.has(client.node ?? "") || side.has(server.node ?? ""));
  const hosts = [...new Set(lines.flatMap((line) => line.ends))];
  const all = hosts.flatMap((host) => host.report?.events ?? []);
  return [
    title(`${ends[0].name} and ${ends[1].name}`, state, `${pluralize(lines.length, "path")}, ${stateName(state)}`),
    problemSection(blockedPathProblems(lines)),
    propertyList({
      Rate: `${omitted.links ? "at least " : ""}${formatRate(total)}`,
      ...worstLinkStats(links),
      Keys: lines.some((line) => line.network === "encrypted") ? format.describeKeys(overview) : "none",
    }),
    section("Paths", sortByRate(lines).map((line) => lineItem(line))),
    dropSection(hosts.flatMap((host) => flaggedFlows(host.report?.traffic)).filter(isBetween), []),
    eventSection([...new Map(all.map((event) => [deduplicationKey(event), event])).values()]),
  ];
}

/**
 * Returns the worst latency, loss and MTU among the links, and their total retransmit rate.
 * @param {api.Link[]} links
 */
function worstLinkStats(links) {
  const sorted = (/** @type {"latency_microseconds" | "loss_percent" | "mtu"} */ key) =>
    links.flatMap((link) => link[key] ?? []).sort((a, b) => a - b);
  const [mtu] = sorted("mtu");
  return {
    Latency: formatLatency(sorted("latency_microseconds").at(-1)),
    Loss: formatPercent(sorted("loss_percent").at(-1)),
    MTU: mtu ? `${mtu} bytes` : NONE,
    Retransmits: `${links.reduce((sum, link) => sum + link.per_second.retransmits, 0)}/s`,
  };
}

/**
 * @param {Cluster} cluster
 * @param {Container} container
 * @param {Content} history
 */
function containerPanel({ overview, inventory }, { name, network, host, endpoint, traffic }, history) {
  const isEncrypted = inventory.networks.find((it) => it.name === network)?.encrypted;
  const kind = isEncrypted ? "encrypted" : "plain";
  const partners = traffic?.partners ?? [];
  const lines = host.lines.filter((line) =>
    line.network === kind && line.ends.some((end) => end !== host && partners.some((it) => it.node === end.name))
  );
  const isOwn = (/** @type {api.Party} */ party) => party.node === host.name && (party.name ?? party.address) === name;
  const dropped = flaggedFlows(host.report?.traffic).filter((it) =>
    it.network === network && [it.client, it.server].some(isOwn)
  );
  const partner = (/** @type {api.Partner} */ it) =>
    listItem(
      it.node && id("container", it.node, network, it.name),
      it.service ? `${it.name} via ${it.service}` : it.name,
      formatRate(it.per_second.sent_bytes + it.per_second.received_bytes),
      [
        it.node,
        stateName(it.encryption),
        it.round_trip_microseconds && `${formatLatency(it.round_trip_microseconds)} round trip`,
      ]
        .filter(Boolean).join(" · "),
    );
  const endpointProblems = endpoint?.problem ? [{ severity: "error", message: endpoint.problem, remedy: "" }] : [];
  return [
    title(name, kind, `in ${network}, ${isEncrypted ? "an encrypted" : "an unencrypted"} network`),
    problemSection([...endpointProblems, ...host.silence ? [host.silence] : [], ...blockedPathProblems(lines)]),
    propertyList({
      Host: h("button", { type: "button", "data-select": host.id }, host.name),
      Addresses: endpoint?.addresses.join(", "),
      Sent: format.formatContainerRate(host, traffic?.per_second.sent_bytes),
      Received: format.formatContainerRate(host, traffic?.per_second.received_bytes),
      Retransmits: host.report && `${traffic?.per_second.retransmits ?? 0}/s`,
      Keys: isEncrypted ? format.describeKeys(overview) : "none",
      Labels: endpoint && format.formatLabels(endpoint.labels),
    }),
    history,
    section("Talks to", partners.map(partner), traffic?.other_partners),
    section("Paths used", lines.map((line) => lineItem(line, host))),
    dropSection(dropped, []),
    eventSection(host.report?.events.filter((it) => it.name === name || it.attributes.endpoint === name) ?? []),
  ];
}

/**
 * @param {Line} line
 * @param {Host} [from]
 */
function lineItem(line, from) {
  const name = line.ends.filter((end) => end !== from).map((end) => end.name).join(" ↔ ");
  const link = line.links[from === line.ends[1] ? 1 : 0] ?? line.links.find(Boolean);
  const stats = [
    formatLatency(link?.latency_microseconds),
    `loss ${formatPercent(link?.loss_percent)}`,
    `MTU ${link?.mtu ?? NONE}`,
  ];
  const note = [stateName(line.state), ...line.state === "blocked" ? [] : stats].join(" · ");
  return listItem(line.id, h("span", { class: `tone ${line.state}` }, name), formatRate(line.rate), note);
}

/**
 * @param {api.Flow[]} flows
 * @param {api.Drop[]} counted
 */
function dropSection(flows, counted) {
  const items = [
    ...flows.map((it) =>
      listItem(
        null,
        format.describeVerdict(it),
        it.drop ? pluralize(it.client.dropped + it.server.dropped, "packet") : "audit",
        format.describeFlow(it),
      )
    ),
    ...counted.map((it) =>
      listItem(
        null,
        it.text,
        pluralize(it.lately ?? it.packets, "packet"),
        `${format.describeDropLocation(it.direction)}, in the last hour`,
      )
    ),
  ];
  return section("Drops", items.length ? items : [h("li", { class: "faint" }, "None.")]);
}

/** @param {api.Event[]} all */
function eventSection(all) {
  const newest = format.newestEvents(all).slice(0, MAX_LIST_ITEMS);
  const items = newest.map((event) => eventItem(event.time, format.describeEvent(event), "neutral"));
  return section("Recent events", items.length ? items : [h("li", { class: "faint" }, "None.")]);
}

/** @type {(time: string, text: string, tone: string) => Content} */
const eventItem = (time, text, tone) =>
  h(
    "li",
    { class: `event ${tone}` },
    h("time", { datetime: time, title: time }, format.formatTime(time)),
    h("span", {}, text),
  );

/**
 * @param {api.Event} event
 * @param {string} node
 */
function isAboutNode({ kind, name, subjects = [] }, node) {
  // Hosts before release 0.5 send no subjects.
  return kind === "node" && name === node || subjects.some((it) => it.kind === "node" && it.name === node);
}

/**
 * Returns a key that is equal for events in which several hosts report the same change.
 * @param {api.Event} event
 */
function deduplicationKey({ kind, action, name, attributes }) {
  return JSON.stringify([
    kind,
    action,
    name,
    attributes.network,
    attributes.endpoint,
    attributes.state,
    attributes.text,
  ]);
}
