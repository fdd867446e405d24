// Drawing helpers that the cluster map and the dependency graph share.

import { h } from "./dom.js";

/**
 * Shortens a text to fit by replacing its middle with an ellipsis. The end is kept because names often differ there.
 * @param {string} text
 * @param {number} available The available width in pixels.
 * @param {number} charWidth The width of one character in pixels.
 */
export function ellipsizeMiddle(text, available, charWidth) {
  const [chars, maxChars] = [[...text], Math.floor(available / charWidth)];
  if (chars.length <= maxChars) return text;
  const end = Math.floor(maxChars / 2);
  return `${chars.slice(0, maxChars - end - 1).join("")}…${chars.slice(-end).join("")}`;
}

/** @param {(string | false)[]} names */
export function classes(...names) {
  return names.filter(Boolean).join(" ");
}

/**
 * Returns the attributes that turn an SVG element into a button that selects the object `key`.
 * @param {string} key
 * @param {string} name
 * @param {{ selected: string }} focus
 */
export function buttonAttributes(key, name, { selected }) {
  return {
    key,
    "data-select": key,
    role: "button",
    tabindex: 0,
    "aria-label": name,
    "aria-pressed": `${key === selected}`,
  };
}

/**
 * Draws a line's stroke. Each state has its own dash pattern, so that colour is not the only cue.
 * @param {string} d
 * @param {string} state
 * @param {number} width
 */
export function stroke(d, state, width) {
  const dashes = { plain: `${6 + width * 1.5} ${3 + width / 2}`, blocked: `0 ${2 * width}` }[state];
  return h("path", { class: "stroke", d, "stroke-width": width.toFixed(1), "stroke-dasharray": dashes });
}
