// Builds the cluster model from the hosts' reports: hosts, the data paths between them, containers and problems.

/** @import * as api from "./api.d.ts" */

import { compareNames } from "./format.js";

/**
 * @typedef {object} DerivedHostFields
 * @property {string} id
 * @property {"good" | "warning" | "bad" | "silent"} state
 * @property {Container[]} containers
 * @property {Line[]} lines
 * @property {api.Problem[]} problems
 * @property {number} sent Bytes per second sent on the host's underlay device.
 * @property {number} received Bytes per second received on the host's underlay device.
 */
/** @typedef {api.Host & DerivedHostFields} Host */

/**
 * The data path between two hosts for one kind of network (encrypted or unencrypted), drawn as a line on the map.
 * @typedef {object} Line
 * @property {string} id
 * @property {[Host, Host]} ends
 * @property {string} network
 * @property {(api.Link | undefined)[]} links The report of each host in `ends` about this path.
 * @property {number[]} rates Bytes per second that each host in `ends` sends.
 * @property {number} rate
 * @property {api.Problem} [mtuProblem] The problem of a path that loses large packets.
 * @property {string} state `blocked` if the path is blocked, and otherwise the value of `network`.
 */

/**
 * @typedef {object} Container
 * @property {string} id
 * @property {string} name
 * @property {string} network
 * @property {Host} host
 * @property {api.Endpoint} [endpoint]
 * @property {api.ContainerTraffic} [traffic]
 * @property {api.Service[]} services The services that have the container as a backend.
 * @property {number} rate
 */

/** @typedef {ReturnType<typeof buildCluster>} Cluster */

/**
 * Builds the unique ID of a selectable object, such as a host, line or container.
 * @param {string[]} parts The kind of the object, followed by the names that identify it.
 */
export function id(...parts) {
  return JSON.stringify(parts);
}

/**
 * @param {api.Overview} overview
 * @param {api.Inventory} inventory
 */
export function buildCluster(overview, inventory) {
  const sorted = overview.hosts.toSorted((a, b) => compareNames(a.name, b.name));
  const hosts = new Map(sorted.map((apiHost) => [apiHost.name, buildHost(apiHost)]));
  for (const cause of overview.causes) cause.hosts.forEach((name) => hosts.get(name)?.problems.push(cause));
  const lines = buildLines(hosts);
  for (const host of hosts.values()) host.state = hostState(host);
  const total = (/** @type {"other_links" | "other_containers"} */ key) =>
    sorted.reduce((sum, host) => sum + (host.report?.traffic?.[key] ?? 0), 0);
  const omitted = { links: total("other_links"), containers: total("other_containers") };
  const containers = buildContainers(hosts, inventory.endpoints);
  const services = new Map(inventory.services.map((it) => [id("service", it.network, it.name), it]));
  for (const service of services.values()) {
    for (const { node, endpoint } of service.backends) {
      containers.get(id("container", node, service.network, endpoint))?.services.push(service);
    }
  }
  return { overview, inventory, omitted, hosts, lines, containers, services };
}

/**
 * @param {api.Host} apiHost
 * @returns {Host}
 */
function buildHost(apiHost) {
  const { report, name } = apiHost;
  return {
    ...apiHost,
    id: id("host", name),
    state: "good",
    containers: [],
    lines: [],
    problems: [],
    sent: report?.load.device?.sent_bytes_per_second ?? 0,
    received: report?.load.device?.received_bytes_per_second ?? 0,
  };
}

/**
 * Classifies a host's health. A blocked path counts only against the hosts that its cause names.
 * @param {Host} host
 * @returns {Host["state"]}
 */
function hostState({ silence, problems }) {
  if (silence) return silence.severity === "warning" ? "warning" : "silent";
  if (problems.some((problem) => problem.severity !== "warning")) return "bad";
  return problems.length ? "warning" : "good";
}

/**
 * Returns the problem with `code` that a host reports about its path to `peer`.
 * @param {Host} host
 * @param {Host} peer
 * @param {string} code
 */
function findPathProblem({ report }, peer, code) {
  return report?.problems.find((it) => it.code === code && it.subjects?.some(({ name }) => name === peer.name));
}

/** @param {Map<string, Host>} hosts */
function buildLines(hosts) {
  /** @type {Map<string, Line>} */
  const lines = new Map();
  for (const host of hosts.values()) {
    for (const link of host.report?.traffic?.links ?? []) {
      const peer = hosts.get(link.peer);
      if (!peer || peer === host) continue;
      /** @type {[Host, Host]} */
      const ends = host.name < peer.name ? [host, peer] : [peer, host];
      const { network } = link;
      const key = id("line", ends[0].name, ends[1].name, network);
      /** @type {Line} */
      const line = lines.get(key) ?? { id: key, ends, network, links: [], rates: [], rate: 0, state: network };
      line.links[ends.indexOf(host)] = link;
      if (link.blocked) line.state = "blocked";
      line.mtuProblem ??= findPathProblem(host, peer, "path_mtu_too_small");
      lines.set(key, line);
    }
  }
  for (const line of lines.values()) {
    const { links } = line;
    line.rates = [0, 1].map((end) =>
      links[end]?.per_second.sent_bytes ?? links[1 - end]?.per_second.received_bytes ?? 0
    );
    line.rate = line.rates[0] + line.rates[1];
    for (const end of line.ends) end.lines.push(line);
  }
  return lines;
}

/**
 * @param {Map<string, Host>} hosts
 * @param {api.Endpoint[]} endpoints
 */
function buildContainers(hosts, endpoints) {
  /** @type {Map<string, Container>} */
  const containers = new Map();
  const getOrCreate = (
    /** @type {Host} */ host,
    /** @type {{ network: string, name: string }} */ { network, name },
  ) => {
    const key = id("container", host.name, network, name);
    const existing = containers.get(key);
    if (existing) return existing;
    /** @type {Container} */
    const container = { id: key, name, network, host, services: [], rate: 0 };
    containers.set(key, container);
    host.containers.push(container);
    return container;
  };
  for (const endpoint of endpoints) {
    const host = hosts.get(endpoint.node);
    const name = endpoint.name || endpoint.addresses[0];
    if (host && !endpoint.gateway) getOrCreate(host, { network: endpoint.network, name }).endpoint = endpoint;
  }
  for (const host of hosts.values()) {
    for (const traffic of host.report?.traffic?.containers ?? []) {
      const { sent_bytes, received_bytes } = traffic.per_second;
      Object.assign(getOrCreate(host, traffic), { traffic, rate: sent_bytes + received_bytes });
    }
  }
  return containers;
}

/**
 * Returns one problem for each blocked line, taken from the first host that reports the line as blocked.
 * @param {Iterable<Line>} lines
 */
export function blockedPathProblems(lines) {
  return [...lines].flatMap((line) => line.links.find((link) => link?.blocked)?.blocked ?? []);
}

/**
 * Returns the items sorted by descending rate. Items with equal rates keep their order.
 * @template {{ rate: number }} T
 * @param {Iterable<T>} items
 */
export function sortByRate(items) {
  return [...items].sort((a, b) => b.rate - a.rate);
}
