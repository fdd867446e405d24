// The activity feed: the local host's events, the latest policy denials of all hosts, and the changes between two
// consecutive snapshots of the cluster.

/** @import { Cluster } from "./cluster.js" */

import { describeEvent, isDenial, MAX_DENIALS, newestEvents, pluralize, stateName } from "./format.js";

/** @typedef {{ id?: string, time: string, text: string, tone: "good" | "bad" | "neutral", isDenial?: boolean }} FeedItem */

const MAX_FEED_ITEMS = 40;
/** If more hosts or paths than this change in the same way, the feed shows only their number. */
const MAX_LISTED_CHANGES = 3;

/**
 * @param {FeedItem[]} feed The current items, newest first.
 * @param {Cluster | undefined} before
 * @param {Cluster} now
 * @returns {FeedItem[]}
 */
export function updateFeed(feed, before, now) {
  const seen = new Set([...feedEvents(before).map(id), ...feed.map((item) => item.id)]);
  const fresh = feedEvents(now).filter((event) => !seen.has(id(event)));
  /** @type {FeedItem[]} */
  const items = fresh.map((event) => ({
    id: id(event),
    time: event.time,
    text: describeEvent(event),
    tone: event.kind === "alarm" || event.action === "problem" ? "bad" : "neutral",
    isDenial: isDenial(event),
  }));
  let denials = 0;
  const all = [...before ? stateChanges(before, now) : [], ...items, ...feed];
  return all.filter((item) => !item.isDenial || denials++ < MAX_DENIALS).slice(0, MAX_FEED_ITEMS);
}

/** @param {{ sequence: number, time: string }} event */
function id({ sequence, time }) {
  return `${sequence} ${time}`;
}

/** @param {Cluster | undefined} cluster */
function feedEvents(cluster) {
  const events = [...cluster?.hosts.values() ?? []].flatMap(({ name, report }) =>
    report?.events.filter((event) => name === cluster?.overview.node || isDenial(event)) ?? []
  );
  return newestEvents(events);
}

/**
 * @param {Cluster} before
 * @param {Cluster} now
 * @returns {FeedItem[]}
 */
function stateChanges(before, now) {
  const { time } = now.overview;
  const hosts = [...now.hosts.values()].filter((host) => {
    const previous = before.hosts.get(host.name);
    return previous && !previous.report !== !host.report;
  });
  const lines = [...now.lines.values()].filter((line) => {
    const previous = before.lines.get(line.id);
    return previous && previous.state !== line.state && line.ends.every((end) => end.report && !hosts.includes(end));
  });
  const names = (/** @type {boolean} */ isResponding) =>
    hosts.filter((it) => !!it.report === isResponding).map((it) => it.name);
  const paths = (/** @type {boolean} */ blocked) =>
    lines.filter((line) => (line.state === "blocked") === blocked)
      .map(({ network, ends }) => `The ${stateName(network)} path between ${ends[0].name} and ${ends[1].name}`);
  /** @type {[string[], string, string, string, FeedItem["tone"]][]} */
  const kinds = [
    [names(false), "host", "is not responding", "are not responding", "bad"],
    [paths(true), "path", "is blocked", "are blocked", "bad"],
    [names(true), "host", "is responding again", "are responding again", "good"],
    [paths(false), "path", "is no longer blocked", "are no longer blocked", "good"],
  ];
  return kinds.flatMap(([all, noun, one, many, tone]) => {
    const texts = all.length > MAX_LISTED_CHANGES
      ? [`${pluralize(all.length, noun)} ${many}`]
      : all.map((it) => `${it} ${one}`);
    return texts.map((text) => ({ time, text, tone }));
  });
}
