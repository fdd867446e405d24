// A minimal virtual DOM. Reused elements keep the keyboard focus, and text is never interpreted as markup.

/** @import { Attributes, Content, VNode } from "./vnode.d.ts" */

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";
/** Matches control characters, which could reorder or hide displayed text. */
const CONTROL_CHARACTERS = /[\p{Cc}\p{Bidi_Control}]/gu;

/** @type {WeakMap<Node, VNode>} */
const vnodes = new WeakMap();

/**
 * Creates a virtual element. The attribute `key` identifies the element among its siblings when their order changes.
 * @param {string} tag
 * @param {Attributes} attributes
 * @param {Content[]} children
 * @returns {VNode}
 */
export function h(tag, attributes = {}, ...children) {
  return { tag, attributes, children: flatten(children, []) };
}

/**
 * @param {Content} content
 * @param {(VNode | string)[]} into
 */
function flatten(content, into) {
  if (Array.isArray(content)) {
    for (const part of content) flatten(part, into);
  } else if (typeof content === "string" || typeof content === "number") {
    into.push(escapeControls(String(content)));
  } else if (content) {
    into.push(content);
  }
  return into;
}

/** @param {string} text */
function escapeControls(text) {
  return text.replace(CONTROL_CHARACTERS, (found) => `\\u${found.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

/**
 * @param {Element} parent
 * @param {Content} content
 */
export function render(parent, content) {
  const focused = document.activeElement;
  patch(parent, flatten(content, []));
  // Restore the focus, which an element loses when it is moved.
  if (focused !== document.activeElement && (focused instanceof HTMLElement || focused instanceof SVGElement)) {
    focused.focus({ preventScroll: true });
  }
}

/**
 * @param {Element} parent
 * @param {(VNode | string)[]} desired
 */
function patch(parent, desired) {
  const nextOldId = siblingIdGenerator();
  const before = new Map([...parent.childNodes].map((node) => [nextOldId(vnodes.get(node) ?? node.nodeName), node]));
  const nextNewId = siblingIdGenerator();
  const nodes = desired.map((vnode) => {
    const id = nextNewId(typeof vnode === "string" ? "#text" : vnode);
    const node = before.get(id) ?? create(parent, vnode);
    before.delete(id);
    update(node, vnode);
    return node;
  });
  for (const stale of before.values()) stale.remove();
  let cursor = parent.firstChild;
  for (const node of nodes) {
    if (node === cursor) cursor = node.nextSibling;
    else parent.insertBefore(node, cursor);
  }
}

/** Returns a function that derives sibling IDs from tag and key, with a counter to distinguish duplicates. */
function siblingIdGenerator() {
  const counts = new Map();
  return (/** @type {VNode | string} */ vnode) => {
    const name = typeof vnode === "string" ? vnode : `<${vnode.tag} ${vnode.attributes.key}`;
    counts.set(name, (counts.get(name) ?? 0) + 1);
    return `${counts.get(name)} ${name}`;
  };
}

/**
 * @param {Element} parent
 * @param {VNode | string} vnode
 */
function create(parent, vnode) {
  if (typeof vnode === "string") return document.createTextNode(vnode);
  return document.createElementNS(vnode.tag === "svg" ? SVG_NAMESPACE : parent.namespaceURI, vnode.tag);
}

/**
 * @param {Node} node
 * @param {VNode | string} vnode
 */
function update(node, vnode) {
  if (typeof vnode === "string") {
    if (node.nodeValue !== vnode) node.nodeValue = vnode;
  } else if (node instanceof Element) {
    const before = vnodes.get(node)?.attributes ?? {};
    for (const name in { ...before, ...vnode.attributes }) {
      const value = vnode.attributes[name];
      if (name === "key" || value === before[name]) continue;
      if (value === false || value === null || value === undefined) node.removeAttribute(name);
      else node.setAttribute(name, String(value));
    }
    vnodes.set(node, vnode);
    patch(node, vnode.children);
  }
}
