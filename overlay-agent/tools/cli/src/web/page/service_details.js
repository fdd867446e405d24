// Renders the details panel of a service.

/** @import * as api from "./api.d.ts" */
/** @import { Cluster } from "./cluster.js" */

import { id } from "./cluster.js";
import { h } from "./dom.js";
import { formatLabels } from "./format.js";
import { listItem, problemSection, propertyList, section, title } from "./panel.js";

const MAX_LISTED_BACKENDS = 100;

/** @param {api.Service} service */
export function describePorts({ ports, kubernetes }) {
  return ports.join(", ") || (kubernetes ? "SCTP only" : "all");
}

/** @param {api.Service} service */
export function readiness({ backends }) {
  const ready = backends.filter((backend) => backend.state === "ready").length;
  return {
    text: `${ready} of ${backends.length}`,
    tone: !ready ? "bad" : ready < backends.length ? "warning" : "good",
  };
}

/**
 * @param {Cluster} cluster
 * @param {api.Service} service
 */
export function servicePanel({ overview }, service) {
  const { name, network, addresses, published, selector, kubernetes, backends } = service;
  const { text, tone } = readiness(service);
  const isSubject = (/** @type {api.Subject} */ it) =>
    it.kind === "service" && it.name === name && it.network === network;
  const backendItem = (/** @type {api.Backend} */ it) =>
    listItem(
      id("container", it.node, network, it.endpoint),
      h("span", { class: `tone ${{ ready: "good", drained: "warning" }[it.state] ?? "bad"}` }, it.endpoint),
      it.reason?.replaceAll("_", " ") ?? it.state,
      [it.node, ...it.addresses, it.message].filter(Boolean).join(" · "),
    );
  const items = backends.toSorted((a, b) => +(a.state === "ready") - +(b.state === "ready")).map(backendItem);
  return [
    title(name, tone, `${kubernetes ? "Kubernetes Service" : "service"} in ${network}`),
    problemSection(overview.causes.filter((cause) => cause.subjects?.some(isSubject)), false),
    propertyList({
      Addresses: addresses.join(", "),
      Ports: describePorts(service),
      Published: published?.join(", "),
      Selector: !kubernetes && (formatLabels(selector) || `endpoints named ${name}`),
      Ready: text,
    }),
    section("Backends", items.length ? items : [h("li", { class: "faint" }, "None.")], 0, MAX_LISTED_BACKENDS),
  ];
}
