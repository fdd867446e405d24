// Classifies flows, and lists them as a table.

/** @import * as api from "./api.d.ts" */
/** @import { List } from "./lists.js" */

import { id } from "./cluster.js";
import { h } from "./dom.js";
import { formatBytes, formatLatency, formatRate, NONE, pluralize, stateName } from "./format.js";
import { numericCell } from "./lists.js";
import { problemItem } from "./panel.js";

/** @typedef {{ name: string, text: string, tone: string, rank: number }} Verdict A lower `rank` is more severe. */

const FAILURES = ["denied", "dropped", "refused", "unanswered"];
const VERDICTS = [...FAILURES, "audited", "forwarded"];
const MAX_NOTICES = 3;

/**
 * @param {api.Flow} flow
 * @returns {Verdict}
 */
export function verdictOf({ drop, denial, handshake_failure, closed }) {
  const [name, text] = denial?.mode === "enforce"
    ? ["denied", denial.text]
    : drop
    ? ["dropped", `dropped on ${drop.node}: ${drop.text}`]
    : handshake_failure === "refused"
    ? ["refused", "refused by the server"]
    : handshake_failure
    ? ["unanswered", "no response from the server"]
    : denial
    ? ["audited", `forwarded, ${denial.text}`]
    : ["forwarded", closed ? "forwarded, closed" : "forwarded"];
  const tone = FAILURES.includes(name) ? "bad" : denial ? "warning" : "good";
  return { name, text, tone, rank: VERDICTS.indexOf(name) };
}

/** @param {api.Flow} flow */
export function flowId({ network, protocol, client, server }) {
  return id("flow", network, protocol, client.address, `${client.port}`, server.address, `${server.port}`);
}

/** @param {api.Flow} flow */
export function flowRate({ client, server }) {
  return client.bytes_per_second + server.bytes_per_second;
}

/**
 * Returns the smaller round-trip time of the two ends. A delayed ACK often inflates the larger one.
 * @param {api.Flow} flow
 */
export function roundTrip({ client, server }) {
  const times = [client, server].flatMap((it) => it.round_trip_microseconds ?? []);
  return times.length ? Math.min(...times) : undefined;
}

/** @param {string} protocol */
export function hasPorts(protocol) {
  return ["tcp", "udp"].includes(protocol);
}

/**
 * Formats one end of a flow. Port 0 stands for the connections that did not fit in the flow table.
 * @param {{ name: string | null, address: string, port: number }} end
 * @param {string} protocol
 */
export function formatEnd({ name, address, port }, protocol) {
  if (!hasPorts(protocol)) return name ?? address;
  return `${name ?? (address.includes(":") ? `[${address}]` : address)}:${port || "*"}`;
}

/** @param {api.Flow} flow */
export function flowKeywords({ client, server, service }) {
  return [client, server].flatMap((it) => [it.address, it.name ?? "", it.node ?? ""]).concat(service?.address ?? []);
}

/**
 * @param {api.Flows} response
 * @returns {List}
 */
export function flowList({ flows }) {
  return {
    headers: ["Client", "Server", "Service", "Protocol", "Network", "Rate", "Bytes", "RTT", "Verdict"],
    order: 8,
    empty: "No container has exchanged packets since monitoring started.",
    rows: flows.map((flow) => {
      const { client, server, service, protocol, network, encryption } = flow;
      const [key, verdict] = [flowId(flow), verdictOf(flow)];
      return {
        key,
        select: key,
        keywords: [...flowKeywords(flow), verdict.name, stateName(encryption)],
        cells: [
          formatEnd(client, protocol),
          formatEnd(server, protocol),
          service ? formatEnd(service, protocol) : NONE,
          protocol,
          network,
          numericCell(flowRate(flow), formatRate),
          numericCell(client.bytes + server.bytes, formatBytes),
          numericCell(roundTrip(flow), formatLatency),
          verdict,
        ],
      };
    }),
  };
}

/**
 * Renders the reasons why the flows or their groups are incomplete.
 * @param {api.Flows} response
 */
export function renderFlowNotices({ problems, omitted, lookup_error }) {
  const warning = (/** @type {string} */ message, remedy = "") => ({ severity: "warning", message, remedy });
  const more = problems.length - MAX_NOTICES;
  const all = [
    ...problems.slice(0, MAX_NOTICES),
    more > 0 && warning(`and ${pluralize(more, "more problem")}`, "run `overlay flows` to list all of them"),
    omitted > 0 &&
    warning(`The web UI omits ${pluralize(omitted, "low-traffic flow")}.`, "use `overlay flows --filter` to find them"),
    lookup_error && warning(`Some containers are not grouped, because their labels cannot be read: ${lookup_error}`),
  ].flatMap((it) => it || []);
  return all.length > 0 && h("ul", { class: "notices" }, all.map(problemItem));
}
