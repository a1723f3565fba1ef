// Minimal virtual DOM. The document is patched in place, which preserves focus, selection and scroll position.
// Strings always become text nodes and are never parsed as HTML.

const SVG = 'http://www.w3.org/2000/svg';

const normalize = (children) => children.flat(Infinity).map((it) => (it?.tag ? it : it || it === 0 ? String(it) : ''));

/**
 * Describes an element: `h('a.quiet', { href }, 'text')`. Changing `key` recreates it. `drawn` is called with the
 * DOM element after each render.
 */
export function h(name, ...rest) {
  const [tag, ...classes] = name.split('.');
  const props = rest[0]?.constructor === Object && !rest[0].tag ? rest.shift() : {};
  const { key, drawn, ...attributes } = props;
  attributes.class = [...classes, props.class].filter(Boolean).join(' ') || null;
  return { tag: tag || 'div', key, drawn, attributes, children: normalize(rest) };
}

function set(element, name, value) {
  if (name.startsWith('on') || name === 'value' || name === 'checked') element[name] = value ?? null;
  else if (name === 'style') element.style.cssText = value ?? '';
  else if (value === false || value === null || value === undefined) element.removeAttribute(name);
  else element.setAttribute(name, value);
}

function create(parent, vnode) {
  if (!vnode.tag) return document.createTextNode(vnode);
  return document.createElementNS(vnode.tag === 'svg' ? SVG : parent.namespaceURI, vnode.tag);
}

function update(parent, children, callbacks) {
  const nodes = [...parent.childNodes];
  const keys = new Set(children.map((it) => it.key));
  const keyed = new Map();
  const unkeyed = [];
  for (const node of nodes) {
    const key = node.described?.key;
    if (key === undefined) unkeyed.push(node);
    else if (keys.has(key)) keyed.set(key, node);
    else node.remove();
  }
  let unkeyedIndex = 0;
  let last = null;
  for (const vnode of children) {
    let node = vnode.key === undefined ? unkeyed[unkeyedIndex++] : keyed.get(vnode.key);
    keyed.delete(vnode.key);
    if (!node || node.described?.tag !== vnode.tag) {
      node?.remove();
      node = create(parent, vnode);
    }
    const next = last ? last.nextSibling : parent.firstChild;
    if (node !== next) parent.insertBefore(node, next);
    last = node;
    if (vnode.tag) patchElement(node, vnode, callbacks);
    else if (node.data !== vnode) node.data = vnode;
  }
  while (parent.lastChild !== last) parent.lastChild.remove();
}

function patchElement(element, vnode, callbacks) {
  const previous = element.described;
  if (previous === vnode) return;
  element.described = vnode;
  update(element, vnode.children, callbacks);
  for (const name in { ...previous?.attributes, ...vnode.attributes }) {
    const value = vnode.attributes[name];
    const current = name === 'value' ? element.value : previous?.attributes[name];
    if (value !== current || !previous) set(element, name, value);
  }
  if (vnode.drawn) callbacks.push(() => vnode.drawn(element, !previous));
}

export function draw(parent, ...children) {
  const callbacks = [];
  update(parent, normalize(children), callbacks);
  callbacks.forEach((callback) => callback());
}
