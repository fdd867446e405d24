// Where things stand on the map. Few hosts are cards with their containers, more are points on a ring, and the rest are
// gathered in groups that can be opened.

/** @import { Cluster, Host, Line } from "./cluster.js" */

import { fastest, id } from "./cluster.js";
import { compare, count } from "./words.js";

/**
 * A host, a group of them, or all that are outside the group that is open.
 * @typedef {object} Place
 * @property {"host" | "group" | "others"} kind
 * @property {string} id
 * @property {string} name
 * @property {string} [value] Of the label that makes a group.
 * @property {Host[]} hosts
 * @property {number} x
 * @property {number} y
 * @property {number} angle
 * @property {number} height Of its card.
 */

/**
 * The lines of one state between two places, drawn as one.
 * @typedef {object} Bundle
 * @property {string} id
 * @property {[Place, Place]} ends
 * @property {string} state
 * @property {Line[]} lines
 * @property {number} rate
 */

/** @typedef {{ name: string, hosts: Set<string> }} Scope */
/** @typedef {ReturnType<typeof arrange>} Scene */

const CARDS = 8;
const POINTS = 64;
const GROUPS = 12;
/** Bundles that are drawn beside those of what is selected. */
const BUNDLES = { cards: 30, ring: 48 };
/** Pixels along the ring that a point with its name needs. */
const PITCH = 19;

/** Of a card, in pixels. */
export const HEAD = 46;
export const ROW = 24;
const ROWS = 7;

/**
 * @param {Cluster} cluster
 * @param {{ width: number, height: number }} room
 * @param {Scope | undefined} scope
 * @param {(line: Line) => boolean} isSelected
 */
export function arrange(cluster, { width, height: offered }, scope, isSelected) {
  const all = [...cluster.hosts.values()];
  const inside = all.filter((host) => scope?.hosts.has(host.name) ?? true);
  const others = all.filter((host) => scope && !scope.hosts.has(host.name));
  const height = Math.round(Math.min(Math.max(offered, 560), width * 1.25));
  const radius = Math.min(width / 2 - Math.min(125, width / 4), height / 2 - Math.min(105, width / 4));
  const isGrouped = inside.length > Math.max(GROUPS, Math.min(POINTS, 2 * Math.PI * radius / PITCH));
  const places = isGrouped ? groups(inside) : inside.map((host) => place("host", host.name, [host]));
  if (others.length) places.push(place("others", count(others.length, "other"), others));
  const card = isGrouped || places.length <= CARDS ? deal(places, width, height, isGrouped) : undefined;
  for (const place of places) {
    const rows = { host: place.hosts[0].containers.length || 1, group: ROWS, others: 0 }[place.kind];
    if (card) place.height = HEAD + Math.min(rows, card.rows) * ROW + 10;
  }
  if (!card) spread(places, width, height, radius, radius);
  const bundles = choose(
    bundle(cluster, places),
    card ? BUNDLES.cards : Math.min(BUNDLES.ring, radius / 5),
    isSelected,
  );
  return { width, height, radius, places, card, scope, isPartial: cluster.unlisted.links > 0, ...bundles };
}

/**
 * @param {Place["kind"]} kind
 * @param {string} name
 * @param {Host[]} hosts
 * @returns {Place}
 */
function place(kind, name, hosts) {
  return { kind, id: id(kind, name), name, hosts, x: 0, y: 0, angle: 0, height: 0 };
}

/**
 * By the label that divides the hosts into the most groups that fit, or else in the order of their names.
 * @param {Host[]} hosts
 */
function groups(hosts) {
  const divisions = Object.keys(hosts[0].labels).map((key) => {
    const values = [...new Set(hosts.map((host) => host.labels[key]))];
    return { key, values: values.every((value) => value !== undefined) && values.length <= GROUPS ? values : [] };
  });
  const [best] = divisions.sort((a, b) => b.values.length - a.values.length);
  if (best?.values.length > 2) {
    const having = (/** @type {string} */ value) => hosts.filter((host) => host.labels[best.key] === value);
    return best.values.sort(compare).map((value) => ({
      ...place("group", `${best.key} ${value}`, having(value)),
      value,
    }));
  }
  const size = Math.ceil(hosts.length / 100) * 10;
  return Array.from({ length: Math.ceil(hosts.length / size) }, (_, number) => {
    const part = hosts.slice(number * size, (number + 1) * size);
    return place("group", span(part[0].name, part[part.length - 1].name), part);
  });
}

/**
 * `node-1 … 100` of `node-1` and `node-100`.
 * @param {string} first
 * @param {string} last
 */
function span(first, last) {
  const stem = first.replace(/\d+$/, "");
  return first === last ? first : `${first} … ${last.startsWith(stem) ? last.slice(stem.length) : last}`;
}

/**
 * Puts the places on the largest cards that do not touch, and returns their size; nothing if there is no room for cards.
 * @param {Place[]} places
 * @param {number} width
 * @param {number} height
 * @param {boolean} isGrouped
 */
function deal(places, width, height, isGrouped) {
  const most = Math.max(1, ...places.map(({ kind, hosts }) => kind === "host" ? hosts[0].containers.length : 2));
  for (const wide of [240, 210, 180, 156, 128]) {
    for (let rows = isGrouped ? 3 : Math.min(most, ROWS); rows >= Math.min(most, 2); rows--) {
      const card = { width: wide, height: HEAD + rows * ROW + 10, rows };
      const edge = Math.min(20, width / 40);
      const [across, down] = [(width - card.width) / 2 - edge, (height - card.height) / 2 - edge];
      spread(places, width, height, Math.min(across, places.length < 5 ? 330 : 520), Math.min(down, 330));
      const gap = places.length < 5 ? Math.min(110, width / 7) : 12;
      const touch = (/** @type {Place} */ a, /** @type {Place} */ b) =>
        a !== b && Math.abs(a.x - b.x) < card.width + gap && Math.abs(a.y - b.y) < card.height + gap;
      if (!places.some((a) => places.some((b) => touch(a, b)))) return card;
    }
  }
}

/**
 * Puts the places on an ellipse, stretched so that they fill its box.
 * @param {Place[]} places
 * @param {number} width
 * @param {number} height
 * @param {number} across
 * @param {number} down
 */
function spread(places, width, height, across, down) {
  const step = 2 * Math.PI / places.length;
  const first = -Math.PI / 2 - (places.length % 2 ? 0 : step / 2);
  for (const [number, place] of places.entries()) place.angle = first + number * step;
  const fill = (/** @type {(angle: number) => number} */ part, /** @type {number} */ angle) => {
    if (across === down) return part(angle);
    const parts = places.map((place) => part(place.angle));
    const [least, most] = [Math.min(...parts), Math.max(...parts)];
    return most - least < 0.01 ? 0 : 2 * (part(angle) - least) / (most - least) - 1;
  };
  for (const place of places) {
    place.x = Math.round(width / 2 + across * fill(Math.cos, place.angle));
    place.y = Math.round(height / 2 + down * fill(Math.sin, place.angle));
  }
}

/**
 * @param {Cluster} cluster
 * @param {Place[]} places
 */
function bundle(cluster, places) {
  const placeOf = new Map(places.flatMap((place) => place.hosts.map((host) => [host, place])));
  /** @type {Map<string, Bundle>} */
  const bundles = new Map();
  for (const line of cluster.lines.values()) {
    const [a, b] = line.ends.map((end) => placeOf.get(end));
    if (!a || !b || a === b) continue;
    /** @type {[Place, Place]} */
    const ends = a.id < b.id ? [a, b] : [b, a];
    const isOne = a.kind === "host" && b.kind === "host";
    const key = isOne ? line.id : id("bundle", ends[0].name, ends[1].name, line.state);
    const found = bundles.get(key) ?? { id: key, ends, state: line.state, lines: [], rate: 0 };
    found.lines.push(line);
    found.rate += line.rate;
    bundles.set(key, found);
  }
  return [...bundles.values()];
}

/**
 * Those that are selected, the blocked ones, the fastest, and the fastest in clear. Their order does not follow the rates, which change.
 * @param {Bundle[]} all
 * @param {number} most
 * @param {(line: Line) => boolean} isSelected
 */
function choose(all, most, isSelected) {
  const ranked = fastest(all);
  const chosen = new Set([
    ...ranked.filter((bundle) => bundle.rate > 0 || all.length <= most).slice(0, most),
    ...ranked.filter((bundle) => bundle.state === "plain" && bundle.rate > 0).slice(0, most / 4),
    ...ranked.filter((bundle) => bundle.state === "blocked").slice(0, most),
    ...ranked.filter((bundle) => bundle.lines.some(isSelected)),
  ]);
  const order = (/** @type {Bundle} */ bundle) =>
    `${["encrypted", "plain", "blocked"].indexOf(bundle.state)}${bundle.id}`;
  return { bundles: [...chosen].sort((a, b) => compare(order(a), order(b))), all };
}
