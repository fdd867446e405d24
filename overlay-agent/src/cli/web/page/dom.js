// Makes the document equal to a description of it. Elements that stay keep their focus, and text is never read as markup.

/** @import { Attributes, Content, Shape } from "./shapes.d.ts" */

const SVG = "http://www.w3.org/2000/svg";
/** What would show text in another order than it has, or not at all. */
const CONTROLS = /[\p{Cc}\p{Bidi_Control}]/gu;

/** @type {WeakMap<Node, Shape>} */
const shapes = new WeakMap();

/**
 * An element. Its attribute `key` tells it from its siblings when their order changes.
 * @param {string} tag
 * @param {Attributes} attributes
 * @param {Content[]} children
 * @returns {Shape}
 */
export function h(tag, attributes = {}, ...children) {
  return { tag, attributes, children: flat(children, []) };
}

/**
 * @param {Content} content
 * @param {(Shape | string)[]} into
 */
function flat(content, into) {
  if (Array.isArray(content)) {
    for (const part of content) flat(part, into);
  } else if (typeof content === "string" || typeof content === "number") {
    into.push(visible(String(content)));
  } else if (content) {
    into.push(content);
  }
  return into;
}

/** @param {string} text */
function visible(text) {
  return text.replace(CONTROLS, (found) => `\\u${found.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

/**
 * @param {Element} parent
 * @param {Content} content
 */
export function show(parent, content) {
  const focused = document.activeElement;
  patch(parent, flat(content, []));
  // An element that is moved loses it.
  if (focused !== document.activeElement && (focused instanceof HTMLElement || focused instanceof SVGElement)) {
    focused.focus({ preventScroll: true });
  }
}

/**
 * @param {Element} parent
 * @param {(Shape | string)[]} wanted
 */
function patch(parent, wanted) {
  const identify = identifier();
  const before = new Map([...parent.childNodes].map((node) => [identify(shapes.get(node) ?? node.nodeName), node]));
  const next = identifier();
  const nodes = wanted.map((shape) => {
    const id = next(typeof shape === "string" ? "#text" : shape);
    const node = before.get(id) ?? create(parent, shape);
    before.delete(id);
    update(node, shape);
    return node;
  });
  for (const gone of before.values()) gone.remove();
  let place = parent.firstChild;
  for (const node of nodes) {
    if (node === place) place = node.nextSibling;
    else parent.insertBefore(node, place);
  }
}

/** Names siblings by tag and key, and numbers those that are alike. */
function identifier() {
  const counts = new Map();
  return (/** @type {Shape | string} */ shape) => {
    const name = typeof shape === "string" ? shape : `<${shape.tag} ${shape.attributes.key}`;
    counts.set(name, (counts.get(name) ?? 0) + 1);
    return `${counts.get(name)} ${name}`;
  };
}

/**
 * @param {Element} parent
 * @param {Shape | string} shape
 */
function create(parent, shape) {
  if (typeof shape === "string") return document.createTextNode(shape);
  return document.createElementNS(shape.tag === "svg" ? SVG : parent.namespaceURI, shape.tag);
}

/**
 * @param {Node} node
 * @param {Shape | string} shape
 */
function update(node, shape) {
  if (typeof shape === "string") {
    if (node.nodeValue !== shape) node.nodeValue = shape;
  } else if (node instanceof Element) {
    const before = shapes.get(node)?.attributes ?? {};
    for (const name in { ...before, ...shape.attributes }) {
      const value = shape.attributes[name];
      if (name === "key" || value === before[name]) continue;
      if (value === false || value === null || value === undefined) node.removeAttribute(name);
      else node.setAttribute(name, String(value));
    }
    shapes.set(node, shape);
    patch(node, shape.children);
  }
}
