// Renders the summary tiles above the views.

/** @import { Cluster, Host } from "./cluster.js" */
/** @import { Content } from "./vnode.d.ts" */

import { id } from "./cluster.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { formatRate, pluralize } from "./format.js";

/**
 * Returns the bytes per second that a host sends to other hosts. Without its report, its peers' reports are used.
 * @param {Host} host
 * @param {"encrypted" | "plain"} kind
 */
function sentBy(host, kind) {
  if (host.report?.traffic) return host.report.traffic[`${kind}_bytes_per_second`];
  const lines = host.lines.filter((line) => line.network === kind);
  return lines.reduce((sum, line) => sum + line.rates[line.ends.indexOf(host)], 0);
}

/** @param {Cluster} cluster */
export function renderSummary({ overview, hosts, lines, containers }) {
  const all = [...hosts.values()];
  const unresponsive = all.filter((host) => host.state === "silent");
  const responding = all.filter((host) => host.report).length;
  const blocked = [...lines.values()].filter((line) => line.state === "blocked").length;
  const total = (/** @type {"encrypted" | "plain"} */ kind) => all.reduce((sum, host) => sum + sentBy(host, kind), 0);
  // A container has an entry for each of its networks.
  const containerCount = new Set([...containers.values()].map((it) => id(it.host.name, it.name))).size;
  const { plain, egress } = overview.networks;
  const isPlain = plain.length > 0 || all.some((host) => host.report?.plain_networks);
  const { epoch } = overview;
  const isRotating = ["staging", "activated"].includes(epoch.phase);
  const bottleneckHost = hosts.get(overview.bottleneck ?? "");
  /** @type {(name: string, tone: string, value: string, note: string, select?: string) => Content} */
  const tile = (name, tone, value, note, select) =>
    h(
      select ? "button" : "div",
      { class: `tile ${tone}`, id: name.toLowerCase(), "data-select": select },
      h("span", { class: "faint" }, name),
      h("strong", {}, value),
      h("span", { class: "faint", title: note }, note),
    );
  return [
    tile(
      "Cluster",
      unresponsive.length ? "bad" : "good",
      `${responding.toLocaleString("en")} of ${pluralize(all.length, "host")}`,
      unresponsive.length
        ? `no response from ${unresponsive.map((host) => host.name).join(", ")}`
        : pluralize(containerCount, "container"),
      unresponsive[0]?.id,
    ),
    tile(
      "Traffic",
      blocked ? "bad" : "good",
      formatRate(total("encrypted") + total("plain")),
      blocked ? `${pluralize(blocked, "path")} blocked` : "between hosts; no blocked paths",
    ),
    tile(
      "Encryption",
      isPlain || egress.length ? "warning" : "good",
      isPlain
        ? plain.length ? pluralize(plain.length, "unencrypted network") : "unencrypted networks"
        : "all networks encrypted",
      [
        isPlain &&
        `${formatRate(total("plain"))} unencrypted: ${plain.join(", ") || "see a manager for the network names"}`,
        egress.length > 0 && `unencrypted egress: ${egress.join(", ")}`,
      ].filter(Boolean).join("; ") || "no cleartext between hosts",
    ),
    tile(
      "Keys",
      isRotating ? "neutral" : "good",
      isRotating ? `rotating: ${epoch.phase}` : `${format.formatDuration(epoch.age_seconds)} old`,
      `epoch ${epoch.number}, next rotation in ${
        format.formatDuration(format.secondsBetween(overview.time, epoch.next_rotation))
      }`,
    ),
    tile(
      "Bottleneck",
      bottleneckHost ? "warning" : "good",
      bottleneckHost?.name ?? "none",
      bottleneckHost?.report?.load.limit?.message ??
        (responding < all.length ? "among the hosts that respond" : "no host is at a limit"),
      bottleneckHost?.id,
    ),
  ];
}
