// Command palette: jumps to a view, kind, namespace, object or trace.

import { buildUrl } from './api.js';
import { h } from './dom.js';
import { kinds, linkTo, pathOf } from './kinds.js';
import { assign } from './live.js';
import { dialog } from './components.js';
import { go, link, route } from './route.js';
import { ENTRIES } from './views.js';
import { once } from './watch.js';
import { containsAll } from './format.js';

const METADATA = 'application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io';
const SEARCHED = ['namespaces', 'deployments.apps', 'statefulsets.apps', 'daemonsets.apps', 'services', 'nodes', 'pods'];
const MAX_OF_KIND = 10_000;
const MAX_SHOWN = 12;

const state = { open: false };

export const openPalette = () => assign(state, { open: true, text: '', at: 0 });

function destinations() {
  const objectsOfKind = (id) => (once(buildUrl(pathOf(id, route.query.ns), { limit: MAX_OF_KIND }), { accept: METADATA }).value?.items ?? []).map(({ metadata }) => ({
    name: metadata.name,
    remark: [kinds.get(id).name, metadata.namespace].filter(Boolean).join(' in '),
    href: () => (id === 'namespaces' ? link(route.parts.slice(0, 1), { ns: metadata.name }) : linkTo(id, metadata)),
  }));
  return [
    ...ENTRIES.map(({ title, key, ids }) => ({ name: title, remark: `g ${key}`, href: () => link([ids[0]]) })),
    ...(/^([\da-f]{16}){1,2}$/.test(state.text) ? [{ name: state.text, remark: 'Trace', href: () => link(['traces', state.text]) }] : []),
    ...SEARCHED.filter((id) => kinds.has(id)).flatMap(objectsOfKind),
    ...[...kinds.values()].map(({ id, title, group }) => ({ name: title, remark: group || 'Kind', href: () => link([id]) })),
  ];
}

export function palette() {
  if (!state.open) return null;
  const matches = (all) => {
    const matchesQuery = containsAll(state.text);
    const hasPrefix = (it) => it.name.toLowerCase().startsWith(state.text.toLowerCase());
    return all.filter((it) => matchesQuery(`${it.name} ${it.remark}`)).sort((a, b) => hasPrefix(b) - hasPrefix(a)).slice(0, MAX_SHOWN);
  };
  const all = destinations();
  const close = () => assign(state, { open: false });
  const onkeydown = (event) => {
    const found = matches(all);
    const step = { ArrowDown: 1, ArrowUp: found.length - 1, Enter: 0 }[event.key];
    if (step === undefined || !found[state.at]) return;
    event.preventDefault();
    assign(state, { at: (state.at + step) % found.length, open: event.key !== 'Enter' });
    if (!state.open) go(found[state.at].href());
  };
  return dialog('Go to', close, h('.palette',
    h('input', { placeholder: 'Search for a view, kind, name or trace ID', 'aria-label': 'Go to', onkeydown, oninput: ({ target }) => assign(state, { text: target.value.trim(), at: 0 }) }),
    matches(all).map((it, index) => h('a.line', { href: it.href(), onclick: close, 'aria-current': index === state.at }, h('span.grow', it.name), h('span.quiet', it.remark))),
    h('.line.quiet', h('kbd', '/'), 'filter', h('kbd', 'j'), h('kbd', 'k'), 'rows', h('kbd', 'Enter'), 'open', h('kbd', 'n'), 'namespace')));
}
