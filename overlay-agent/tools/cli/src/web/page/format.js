// Formats numbers, flows and events for display.

/** @import * as api from "./api.d.ts" */

export const NONE = "–";
/** Maximum number of policy denials in a list of events. */
export const MAX_DENIALS = 3;

/** Compares names in natural order, so that node-2 sorts before node-10. */
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;

/** @param {number} bytes The rate in bytes per second. */
export function formatRate(bytes) {
  let [value, unit] = [bytes * 8, 0];
  for (; value >= 999.5 && unit < 4; unit++) value /= 1000;
  return `${Number(value.toPrecision(3))} ${["", "k", "M", "G", "T"][unit]}bit/s`;
}

/**
 * Formats a rate of a container. Without a report from its host, the rate is unknown instead of zero.
 * @param {api.Host} host
 * @param {number | undefined} bytes The rate in bytes per second, if the host has reported one.
 */
export function formatContainerRate({ report }, bytes) {
  return bytes === undefined && (!report?.traffic || report.traffic.other_containers)
    ? "unknown"
    : formatRate(bytes ?? 0);
}

/** @param {number} bytes */
export function formatBytes(bytes) {
  let [value, unit] = [bytes, 0];
  for (; value >= 999.5 && unit < 4; unit++) value /= 1000;
  return `${Number(value.toPrecision(3))} ${["", "k", "M", "G", "T"][unit]}B`;
}

/** @param {string | number} time An RFC 3339 timestamp, or milliseconds since 1970. */
export function formatTime(time) {
  return new Date(time).toLocaleTimeString("en-GB");
}

/** @param {number | null | undefined} microseconds */
export function formatLatency(microseconds) {
  return typeof microseconds === "number" ? `${Number((microseconds / 1000).toPrecision(2))} ms` : NONE;
}

/** @param {number | null | undefined} value */
export function formatPercent(value) {
  return typeof value === "number" ? `${value}%` : NONE;
}

/**
 * @param {number} number
 * @param {string} noun
 */
export function pluralize(number, noun) {
  return `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;
}

/** @param {number} seconds */
export function formatDuration(seconds) {
  if (seconds < 120) return pluralize(Math.max(0, Math.round(seconds)), "second");
  if (seconds < 7200) return pluralize(Math.round(seconds / 60), "minute");
  return seconds < 172_800
    ? pluralize(Math.round(seconds / 3600), "hour")
    : pluralize(Math.round(seconds / 86_400), "day");
}

/**
 * Returns the number of seconds between two RFC 3339 timestamps.
 * @param {string} from
 * @param {string} to
 */
export function secondsBetween(from, to) {
  return (Date.parse(to) - Date.parse(from)) / 1000;
}

/**
 * @param {api.Host} host
 * @param {string} now
 */
export function lastSeen(host, now) {
  if (host.report) return "now";
  return host.last_seen ? `${formatDuration(secondsBetween(host.last_seen, now))} ago` : "unknown";
}

/** @param {api.Overview} overview */
export function describeKeys({ epoch }) {
  return `epoch ${epoch.number}, ${formatDuration(epoch.age_seconds)} old`;
}

/** @param {api.Labels} all */
export function formatLabels(all) {
  return Object.entries(all).map(([key, value]) => `${key}=${value}`).join(", ");
}

/**
 * The display name of a path state or an encryption value from the API.
 * @param {string} value
 */
export function stateName(value) {
  return value === "plain" ? "unencrypted" : value;
}

/** @param {string} direction */
export function describeDropLocation(direction) {
  /** @type {Record<string, string>} */
  const locations = {
    "": "in the kernel",
    FromEndpoint: "from a container",
    ToUnderlay: "to the underlay",
    FromUnderlay: "from the underlay",
    FromIpsec: "after decryption",
    Internal: "inside the overlay",
    Gossip: "in the agent",
  };
  return Object.hasOwn(locations, direction) ? locations[direction] : direction;
}

/** @param {api.Flow} flow */
export function describeFlow({ client, server, service, protocol, denial }) {
  const port = server.port && protocol !== "icmp" ? ` ${server.port}` : "";
  const source = denial?.source ?? client.name ?? client.address;
  const destination = denial?.destination ?? server.name ?? service?.name ?? server.address;
  return `${source} → ${destination}, ${protocol}${port}`;
}

/**
 * Returns the reason why a flow's packets are dropped, or would be dropped outside audit mode.
 * @param {api.Flow} flow
 */
export function describeVerdict({ drop, denial }) {
  return denial?.mode === "enforce" ? denial.text : [drop?.text, denial?.text].filter(Boolean).join("; ");
}

/**
 * Returns a host's flows that have drops or that a policy in audit mode would deny.
 * @param {api.Traffic | null | undefined} traffic
 */
export function flaggedFlows(traffic) {
  return [...traffic?.dropped ?? [], ...traffic?.audited ?? []];
}

/**
 * Returns the events, newest first, with only the latest policy denials. A port scan would otherwise displace all other
 * events.
 * @param {api.Event[]} events
 */
export function newestEvents(events) {
  let denials = 0;
  const sorted = events.toSorted((a, b) => Date.parse(b.time) - Date.parse(a.time));
  return sorted.filter((event) => !isDenial(event) || denials++ < MAX_DENIALS);
}

/**
 * Returns whether the event reports policy denials. Hosts send no other events of the kind `drop` to the web UI.
 * @param {api.Event} event
 */
export function isDenial({ kind }) {
  return kind === "drop";
}

/** @param {api.Event} event */
export function describeEvent({ kind, action, name, attributes }) {
  /** @type {Record<string, string>} */
  const descriptions = {
    "keys stage": `Key rotation started: epoch ${name}`,
    "keys activate": `Traffic switched to the keys of epoch ${name}`,
    "keys retire": `The keys of epoch ${name} were destroyed`,
    "node join": `${name} joined the cluster`,
    "node remove": `${name} was removed from the cluster`,
    "network create": `Network ${name} was created`,
    "network remove": `Network ${name} was removed`,
    "endpoint attach": `${name} was attached to ${attributes.network}`,
    "endpoint detach": `${name} was detached from ${attributes.network}`,
    "service create": `Service ${name} was created`,
    "service update": `Service ${name} was updated`,
    "service remove": `Service ${name} was removed`,
    "service backend": `Backend ${attributes.endpoint} of service ${name} is ${attributes.state}`,
    "alarm evicted": `This host was evicted: ${attributes.reason}`,
    "drop deny": attributes.text,
    "drop audit": attributes.text,
    "drop omit": attributes.text,
    "agent solved": `Resolved: ${name}`,
  };
  return descriptions[`${kind} ${action}`] ?? (["agent", "alarm"].includes(kind) ? name : `${kind} ${action} ${name}`);
}
