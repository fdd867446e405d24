// Renders the table views: hosts, networks, containers, services and dropped packets.

/** @import { Cluster } from "./cluster.js" */

import { id } from "./cluster.js";
import { h } from "./dom.js";
import {
  compareNames,
  describeDropLocation,
  describeFlow,
  describeVerdict,
  flaggedFlows,
  formatLabels,
  formatPercent,
  formatRate,
  lastSeen,
  NONE,
  pluralize,
} from "./format.js";
import { matchesSearch } from "./search.js";
import { describePorts, readiness } from "./service_details.js";

/** @typedef {{ text: string, order?: number, rank?: number, tone?: string }} Cell Numeric cells are sorted by `order`. Other cells are sorted by `rank` and text. */
/** @typedef {{ cells: (string | Cell)[], select?: string, key: string, keywords?: string[] }} Row The search also matches `keywords`. */
/** @typedef {{ headers: string[], rows: Row[], order: number, empty: string, note?: string }} List */

/** Maximum number of rows rendered. The user can search to find the remaining rows. */
const MAX_ROWS = 200;
const STATE_LABELS = { good: "ready", warning: "warning", bad: "has problems", silent: "no response" };

/** @type {(order: number | null | undefined, text: (value: number) => string) => Cell} */
export const numericCell = (order, text) =>
  typeof order === "number" ? { order, text: text(order) } : { order: -1, text: NONE };
/** @type {(encrypted: boolean | undefined) => Cell} */
const encryption = (encrypted) =>
  encrypted === undefined
    ? { text: NONE }
    : { text: encrypted ? "encrypted" : "unencrypted", tone: encrypted ? "encrypted" : "plain" };
/** @type {(number: number) => string} */
const number = (value) => value.toLocaleString("en");

/** @type {Record<string, (cluster: Cluster) => List>} */
export const LISTS = {
  hosts: ({ hosts, overview }) => ({
    headers: [
      "Host",
      "State",
      "Address",
      "Role",
      "Version",
      "Last seen",
      "Sent",
      "Received",
      "Link usage",
      "Soft IRQ",
      "Queue drops",
      "Labels",
    ],
    order: 0,
    empty: "",
    rows: [...hosts.values()].map((host) => {
      const load = host.report?.load;
      const isDrained = host.state === "good" && host.availability === "drain";
      const cells = [
        host.name,
        { text: isDrained ? "drained" : STATE_LABELS[host.state], tone: host.state },
        host.address,
        host.role,
        host.software,
        lastSeen(host, overview.time),
        numericCell(load?.device?.sent_bytes_per_second, formatRate),
        numericCell(load?.device?.received_bytes_per_second, formatRate),
        numericCell(load?.device?.used_percent, formatPercent),
        numericCell(load?.soft_interrupts_percent, formatPercent),
        numericCell(load?.device?.dropped_per_second, (drops) => `${drops}/s`),
        formatLabels(host.labels),
      ];
      return { key: host.id, select: host.id, cells };
    }),
  }),

  networks: ({ inventory, omitted, containers, overview }) => {
    /** @type {Map<string, { containers: number, hosts: Set<unknown>, sent: number }>} */
    const uses = new Map(inventory.networks.map(({ name }) => [name, { containers: 0, hosts: new Set(), sent: 0 }]));
    for (const { network, host, traffic } of containers.values()) {
      const use = uses.get(network);
      if (!use) continue;
      use.containers++;
      use.hosts.add(host);
      use.sent += traffic?.per_second.sent_bytes ?? 0;
    }
    return {
      headers: [
        "Network",
        "Encryption",
        "Subnets",
        "VNI",
        "Containers",
        "Hosts",
        omitted.containers || overview.hosts.some((host) => !host.report) ? "Rate (at least)" : "Rate",
        "Labels",
      ],
      order: 0,
      empty: "No networks yet. To create one, run: overlay network create --encrypted NAME",
      rows: inventory.networks.map((network) => ({
        key: network.name,
        cells: [
          network.name,
          encryption(network.encrypted),
          network.subnets.map(({ subnet }) => subnet).join(", "),
          String(network.vni),
          numericCell(uses.get(network.name)?.containers, number),
          numericCell(uses.get(network.name)?.hosts.size, number),
          numericCell(uses.get(network.name)?.sent, formatRate),
          formatLabels(network.labels),
        ],
      })),
    };
  },

  containers: ({ inventory, omitted, containers }) => {
    const encrypted = new Map(inventory.networks.map((network) => [network.name, network.encrypted]));
    return {
      headers: [
        "Container",
        "Host",
        "Network",
        "Encryption",
        "Sent",
        "Received",
        "Retransmits",
        "Talks to",
        "Addresses",
        "Labels",
      ],
      order: 4,
      empty: "No containers are attached yet.",
      note: omitted.containers
        ? `Rates are omitted for ${
          pluralize(omitted.containers, "low-traffic container")
        }. Select a host to load its rates.`
        : "",
      rows: [...containers.values()].map(({ id, name, host, network, endpoint, traffic }) => ({
        key: id,
        select: id,
        cells: [
          name,
          host.name,
          network,
          encryption(encrypted.get(network)),
          numericCell(traffic?.per_second.sent_bytes, formatRate),
          numericCell(traffic?.per_second.received_bytes, formatRate),
          numericCell(traffic?.per_second.retransmits, (segments) => `${segments}/s`),
          traffic?.partners.slice(0, 2).map((partner) => partner.name).join(", ") ?? "",
          endpoint?.addresses.join(", ") ?? "",
          endpoint ? formatLabels(endpoint.labels) : "",
        ],
      })),
    };
  },

  services: ({ inventory }) => ({
    headers: ["Service", "Network", "Addresses", "Ports", "Published", "Ready", "Backends"],
    order: 0,
    empty: "No services yet. To create one, run: overlay service create",
    rows: inventory.services.map((service) => {
      const { name, network, addresses, published, backends } = service;
      const listed = backends.slice(0, 6).map((backend) => `${backend.endpoint} on ${backend.node}`);
      return {
        key: id("service", network, name),
        select: id("service", network, name),
        keywords: backends.flatMap((it) => [it.endpoint, ...it.addresses]),
        cells: [
          name,
          network,
          addresses.join(", "),
          describePorts(service),
          published?.join(", ") || "none",
          readiness(service),
          listed.join(", ") + (backends.length > listed.length ? ", …" : ""),
        ],
      };
    }),
  }),

  drops: ({ hosts }) => ({
    headers: ["Host", "Description", "Location", "Packets", "Period", "Reason"],
    order: 3,
    empty: "No packets were dropped in the last hour.",
    rows: [...hosts.values()].flatMap((host) => [
      ...flaggedFlows(host.report?.traffic).map((flow) => ({
        key: id(host.name, describeFlow(flow), String(flow.client.port)),
        select: host.id,
        cells: [
          host.name,
          describeVerdict(flow),
          `${describeFlow(flow)} in ${flow.network}`,
          numericCell(flow.client.dropped + flow.server.dropped, number),
          "while monitoring",
          flow.drop?.reason ?? (flow.denial ? "audit mode" : ""),
        ],
      })),
      ...(host.report?.traffic?.drops ?? []).map(({ reason, direction, text, lately, packets }) => ({
        key: id(host.name, reason, direction),
        select: host.id,
        cells: [
          host.name,
          text,
          describeDropLocation(direction),
          numericCell(lately ?? packets, number),
          "last hour",
          reason,
        ],
      })),
    ]),
  }),
};

/**
 * @param {List} list
 * @param {{ search: string, selected: string, order?: number }} view
 */
export function renderTable(list, { search, selected, order = list.order }) {
  const cell = (/** @type {string | Cell} */ it) => typeof it === "string" ? { text: it } : it;
  const isNumeric = (/** @type {number} */ column) =>
    list.rows.length > 0 && "order" in cell(list.rows[0].cells[column]);
  const found = list.rows.filter(({ cells, keywords = [] }) =>
    !search || matchesSearch(search, [...cells.map((it) => cell(it).text), ...keywords])
  );
  const keyed = found.map((row) => ({ row, by: cell(row.cells[order]) }));
  keyed.sort(
    isNumeric(order)
      ? (a, b) => (b.by.order ?? 0) - (a.by.order ?? 0)
      : (a, b) => (a.by.rank ?? 0) - (b.by.rank ?? 0) || compareNames(a.by.text, b.by.text),
  );
  const title = (/** @type {string} */ name, /** @type {number} */ column) =>
    h("th", {
      scope: "col",
      class: isNumeric(column) && "figure",
      "aria-sort": column === order && (isNumeric(column) ? "descending" : "ascending"),
    }, h("button", { type: "button", "data-order": column }, name));
  const row = (/** @type {Row} */ { key, select, cells }) =>
    h(
      "tr",
      { key, "data-select": select, class: key === selected && "lit" },
      cells.map(cell).map(({ text, tone, order }, column) =>
        h(
          "td",
          { class: order === undefined ? text.length > 30 && "long" : "figure" },
          !column && select
            ? h("button", { type: "button" }, text)
            : h("span", { class: tone && `tone ${tone}` }, text),
        )
      ),
    );
  if (!found.length) return h("p", { class: "empty" }, list.rows.length ? `Nothing matches “${search}”.` : list.empty);
  return [
    h(
      "div",
      { class: "scroll" },
      h(
        "table",
        {},
        h("thead", {}, h("tr", {}, list.headers.map(title))),
        h("tbody", {}, keyed.slice(0, MAX_ROWS).map((it) => row(it.row))),
      ),
    ),
    list.note && h("p", { class: "empty" }, list.note),
    found.length > MAX_ROWS &&
    h(
      "p",
      { class: "empty" },
      `Showing the first ${MAX_ROWS} of ${pluralize(found.length, "row")}. Search to find others.`,
    ),
  ];
}
