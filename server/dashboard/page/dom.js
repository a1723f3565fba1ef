// Minimal virtual DOM. The document is patched in place, which preserves focus, selection and scroll position.
// Strings always become text nodes and are never parsed as HTML.

const SVG = 'http://www.w3.org/2000/svg';

const shown = (children) => children.flat(Infinity).map((it) => (it?.tag ? it : it || it === 0 ? String(it) : ''));

/**
 * Describes an element: `h('a.quiet', { href }, 'text')`. Changing `key` recreates it. `drawn` is called with the
 * DOM element after each render.
 */
export function h(name, ...rest) {
  const [tag, ...classes] = name.split('.');
  const given = rest[0]?.constructor === Object && !rest[0].tag ? rest.shift() : {};
  const { key, drawn, ...attributes } = given;
  attributes.class = [...classes, given.class].filter(Boolean).join(' ') || null;
  return { tag: tag || 'div', key, drawn, attributes, children: shown(rest) };
}

function set(element, name, value) {
  if (name.startsWith('on') || name === 'value' || name === 'checked') element[name] = value ?? null;
  else if (name === 'style') element.style.cssText = value ?? '';
  else if (value === false || value === null || value === undefined) element.removeAttribute(name);
  else element.setAttribute(name, value);
}

function create(parent, wanted) {
  if (!wanted.tag) return document.createTextNode(wanted);
  return document.createElementNS(wanted.tag === 'svg' ? SVG : parent.namespaceURI, wanted.tag);
}

function update(parent, children, after) {
  const nodes = [...parent.childNodes];
  const keys = new Set(children.map((it) => it.key));
  const keyed = new Map();
  const plain = [];
  for (const node of nodes) {
    const key = node.described?.key;
    if (key === undefined) plain.push(node);
    else if (keys.has(key)) keyed.set(key, node);
    else node.remove();
  }
  let taken = 0;
  let last = null;
  for (const wanted of children) {
    let node = wanted.key === undefined ? plain[taken++] : keyed.get(wanted.key);
    keyed.delete(wanted.key);
    if (!node || node.described?.tag !== wanted.tag) {
      node?.remove();
      node = create(parent, wanted);
    }
    const next = last ? last.nextSibling : parent.firstChild;
    if (node !== next) parent.insertBefore(node, next);
    last = node;
    if (wanted.tag) change(node, wanted, after);
    else if (node.data !== wanted) node.data = wanted;
  }
  while (parent.lastChild !== last) parent.lastChild.remove();
}

function change(element, wanted, after) {
  const before = element.described;
  if (before === wanted) return;
  element.described = wanted;
  update(element, wanted.children, after);
  for (const name in { ...before?.attributes, ...wanted.attributes }) {
    const value = wanted.attributes[name];
    const present = name === 'value' ? element.value : before?.attributes[name];
    if (value !== present || !before) set(element, name, value);
  }
  if (wanted.drawn) after.push(() => wanted.drawn(element, !before));
}

export function draw(parent, ...children) {
  const after = [];
  update(parent, shown(children), after);
  after.forEach((call) => call());
}
