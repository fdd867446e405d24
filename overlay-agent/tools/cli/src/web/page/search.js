// Matches the text of the search box against names and addresses.

/** @import { Cluster } from "./cluster.js" */

const IPV4_ADDRESS = /^\d+(\.\d+){3}$/;

/**
 * Returns whether every word of `search` occurs in `texts`. "encrypted" does not match "unencrypted", and 10.0.0.2 does
 * not match 10.0.0.23.
 * @param {string} search
 * @param {string[]} texts
 */
export function matchesSearch(search, texts) {
  if (!search) return true;
  const text = texts.join(" ").toLowerCase();
  return search.toLowerCase().split(/\s+/).every((word) =>
    IPV4_ADDRESS.test(word)
      ? text.split(/[^\d.]+/).includes(word)
      : ("encrypted".startsWith(word) ? text.replaceAll("unencrypted", "") : text).includes(word)
  );
}

/**
 * Returns the services, hosts and containers whose name or address matches `search`.
 * @param {Cluster} cluster
 * @param {string} search
 */
export function findObjects({ services, hosts, containers }, search) {
  /** @type {(id: string, kind: string, name: string, addresses: string[], place: string) => { id: string, kind: string, name: string, note: string }[]} */
  const match = (id, kind, name, addresses, place) =>
    matchesSearch(search, [name, ...addresses]) ? [{ id, kind, name, note: [place, ...addresses].join(" · ") }] : [];
  return [
    ...[...services].flatMap(([id, it]) => match(id, "service", it.name, it.addresses, it.network)),
    ...[...hosts.values()].flatMap((it) => match(it.id, "host", it.name, [it.address], it.role)),
    ...[...containers.values()].flatMap((it) =>
      match(it.id, "container", it.name, it.endpoint?.addresses ?? [], it.host.name)
    ),
  ];
}
