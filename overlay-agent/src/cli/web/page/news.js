// What has happened: the events of the host that is asked, and what has changed from one picture to the next.

/** @import { Cluster } from "./cluster.js" */

import { count, sentence, stateName } from "./words.js";

/** @typedef {{ id?: string, time: string, text: string, tone: "good" | "bad" | "neutral" }} Item */

const KEPT = 40;
/** Of more changes at once only the number is told. */
const NAMED = 3;

/**
 * @param {Item[]} known the newest first
 * @param {Cluster | undefined} before
 * @param {Cluster} now
 * @returns {Item[]}
 */
export function follow(known, before, now) {
  const told = new Set([...events(before).map(id), ...known.map((item) => item.id)]);
  const fresh = events(now).filter((event) => !told.has(id(event)));
  /** @type {Item[]} */
  const items = fresh.map((event) => ({
    id: id(event),
    time: event.time,
    text: sentence(event),
    tone: event.kind === "alarm" || event.action === "problem" ? "bad" : "neutral",
  }));
  return [...before ? changes(before, now) : [], ...items, ...known].slice(0, KEPT);
}

/** @param {{ sequence: number, time: string }} event */
function id({ sequence, time }) {
  return `${sequence} ${time}`;
}

/** @param {Cluster | undefined} cluster */
function events(cluster) {
  return cluster?.hosts.get(cluster.overview.node)?.report?.events ?? [];
}

/**
 * @param {Cluster} before
 * @param {Cluster} now
 * @returns {Item[]}
 */
function changes(before, now) {
  const { time } = now.overview;
  const hosts = [...now.hosts.values()].filter((host) => {
    const was = before.hosts.get(host.name);
    return was && !was.report !== !host.report;
  });
  const lines = [...now.lines.values()].filter((line) => {
    const was = before.lines.get(line.id);
    return was && was.state !== line.state && line.ends.every((end) => end.report && !hosts.includes(end));
  });
  const names = (/** @type {boolean} */ answers) => hosts.filter((it) => !!it.report === answers).map((it) => it.name);
  const paths = (/** @type {boolean} */ blocked) =>
    lines.filter((line) => (line.state === "blocked") === blocked)
      .map(({ network, ends }) => `The ${stateName(network)} path between ${ends[0].name} and ${ends[1].name}`);
  /** @type {[string[], string, string, string, Item["tone"]][]} */
  const kinds = [
    [names(false), "host", "is not responding", "are not responding", "bad"],
    [paths(true), "path", "is blocked", "are blocked", "bad"],
    [names(true), "host", "is responding again", "are responding again", "good"],
    [paths(false), "path", "is no longer blocked", "are no longer blocked", "good"],
  ];
  return kinds.flatMap(([all, noun, one, many, tone]) => {
    const texts = all.length > NAMED ? [`${count(all.length, noun)} ${many}`] : all.map((it) => `${it} ${one}`);
    return texts.map((text) => ({ time, text, tone }));
  });
}
