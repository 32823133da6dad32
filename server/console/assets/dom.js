// A minimal virtual DOM. Nodes are reused so that updates preserve focus, selection, scroll
// position and input.

/** @typedef {{tag: string, key: unknown, attributes: Record<string, any>, children: Child[]}} View */
/** @typedef {View | string | number | false | null | undefined | Children} Child */
/** @typedef {Child[]} Children */

const SVG_TAGS = new Set(['svg', 'path', 'g']);

/** @type {WeakMap<Node, {key: string, attributes: Record<string, any>}>} */
const drawn = new WeakMap();

/**
 * Creates a virtual element. Strings become text nodes, never markup.
 * @param {string} selector The tag and its fixed classes, such as `p.note`.
 * @param {Record<string, any>} attributes `key` identifies it among its siblings. `style` is an object.
 * @param {...Child} children
 * @returns {View}
 */
export function h(selector, { key, ...attributes } = {}, ...children) {
  const [tag, ...classes] = selector.split('.');
  attributes.class = [...classes, attributes.class].filter(Boolean).join(' ') || null;
  return { tag, key: `${selector} ${key ?? ''}`, attributes, children };
}

/**
 * Updates the contents of `parent` to match `children`.
 * @param {Element} parent
 * @param {Child} children
 */
export function patch(parent, children) {
  const wanted = byKey(children);
  /** @type {Map<string, ChildNode>} */
  const kept = new Map();
  for (const node of [...parent.childNodes]) {
    const key = drawn.get(node)?.key;
    if (key && wanted.has(key)) kept.set(key, node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const [key, view] of wanted) {
    const node = kept.get(key) ?? create(view);
    update(node, key, view);
    // Moving a node blurs it, so move the focused node's siblings instead.
    if (node === next || node.contains(document.activeElement)) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/**
 * Flattens children into a map, numbering duplicate keys.
 * @param {Child} children
 */
function byKey(children) {
  /** @type {Map<string, View | string>} */
  const views = new Map();
  const counts = new Map();
  /** @param {Child} child */
  const add = (child) => {
    if (Array.isArray(child)) return child.forEach(add);
    if (!child && child !== 0) return;
    const view = typeof child === 'object' ? child : String(child);
    const key = typeof view === 'string' ? 'text' : view.key;
    counts.set(key, (counts.get(key) ?? 0) + 1);
    views.set(`${key} ${counts.get(key)}`, view);
  };
  add(children);
  return views;
}

/** @param {View | string} view */
function create(view) {
  if (typeof view === 'string') return new Text(view);
  if (SVG_TAGS.has(view.tag))
    return document.createElementNS('http://www.w3.org/2000/svg', view.tag);
  return document.createElement(view.tag);
}

/**
 * @param {any} node
 * @param {string} key
 * @param {View | string} view
 */
function update(node, key, view) {
  const before = drawn.get(node)?.attributes ?? {};
  drawn.set(node, { key, attributes: typeof view === 'string' ? {} : view.attributes });
  if (typeof view === 'string') return setText(node, view);
  for (const name in { ...before, ...view.attributes }) {
    const value = view.attributes[name];
    if (name === 'value') {
      if (node.value !== value) node.value = value;
    } else if (name === 'style') {
      // The content security policy blocks `style` attributes but allows the CSSOM.
      for (const property in { ...before.style, ...value })
        node.style.setProperty(property, value?.[property] ?? '');
    } else if (name.startsWith('on')) {
      node[name] = value ?? null;
    } else if (value !== before[name]) {
      if (value === false || value == null) node.removeAttribute(name);
      else node.setAttribute(name, value === true ? '' : value);
    }
  }
  patch(node, view.children);
}

/**
 * Replaces only the changed range, preserving any selection outside it.
 * @param {Text} node
 * @param {string} text
 */
function setText(node, text) {
  const old = node.data;
  if (old === text) return;
  const shared = Math.min(old.length, text.length);
  let start = 0;
  while (start < shared && old[start] === text[start]) start++;
  let end = 0;
  while (end < shared - start && old.at(-1 - end) === text.at(-1 - end)) end++;
  node.replaceData(start, old.length - start - end, text.slice(start, text.length - end));
}
