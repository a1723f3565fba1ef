// UI components shared by all views. A tone is `good`, `wait`, `bad` or `idle`.

import { h } from './dom.js';
import { use } from './live.js';
import { updateQuery, route } from './route.js';

export const badge = (tone, text) => h('span.badge', { class: tone }, text);

export const card = (title, ...content) => h('section.card', h('h2', title), content);

export const empty = (title, ...hints) => h('.empty', h('strong', title), hints);

export const notice = (tone, ...content) => h('.notice', { class: tone, role: 'status' }, content);

export function heading(title, ...tools) {
  document.title = `${title} · Trireme`;
  return h('header.heading', h('h1', title), tools);
}

export const detailList = (details) =>
  h('dl', Object.entries(details).filter(([, it]) => it?.length !== 0 && (it || it === 0)).map(([name, it]) => [h('dt', name), h('dd', it)]));

export const tabs = (all) =>
  h('nav.tabs', all.map(([text, href, current]) => h('a', { href, 'aria-current': current && 'page' }, text)));

export const meter = (ratio, tone = ratio > 0.9 ? 'bad' : '') =>
  h('span.meter', { class: tone }, h('span', { style: `width: ${Math.min(100, ratio * 100) || 0}%` }));

/** Renders a state's value with `show`, or else a loading indicator or the error. */
export function loaded(state, show) {
  if (state.value !== undefined) return show(state.value);
  if (!state.error) return h('.empty.loading', 'Loading…');
  const title = { 403: 'Access denied', 404: 'Not found' }[state.error.code] ?? 'Request rejected';
  return empty(title, h('p', state.error.message));
}

/** Client-side filter that is applied on every keystroke. */
export const search = (label) =>
  h('input', {
    type: 'search', placeholder: `${label}  ( / )`, 'aria-label': label, value: route.query.q ?? '',
    oninput: ({ target }) => updateQuery({ q: target.value }),
  });

/** Input for a server-side query parameter. It is applied when the user commits the value. */
export function field(name, label, attributes) {
  const draft = use(`field ${name} ${route.query[name]}`);
  return h('input', {
    type: 'search', placeholder: label, 'aria-label': label, value: draft.text ?? route.query[name] ?? '', ...attributes,
    oninput: ({ target }) => (draft.text = target.value),
    onchange: ({ target }) => updateQuery({ [name]: target.value.trim() }),
  });
}

export const toggle = (name, label) =>
  h('label.toggle', h('input', { type: 'checkbox', checked: !!route.query[name], onchange: ({ target }) => updateQuery({ [name]: target.checked }) }), label);

export const dropdown = (label, value, options, onSelect) =>
  h('select', { 'aria-label': label, value, onchange: ({ target }) => onSelect(target.value) },
    options.map(([value, text = value]) => h('option', { value }, text)));

export const dialog = (label, onclose, ...content) =>
  h('dialog', {
    'aria-label': label, onclose, drawn: (element, isNew) => isNew && element.showModal(),
    onmousedown: ({ target }) => void target.close?.(),
  }, content);

/** Returns attributes that keep an element scrolled to the bottom until the user scrolls up. */
export const tailing = (state) => ({
  onscroll: ({ target }) => void (state.away = target.scrollHeight - target.scrollTop - target.clientHeight > 30),
  drawn: (element) => state.away || element.scrollTo(element.scrollLeft, element.scrollHeight),
});

/** Renders a warning that lists the servers whose mesh data is missing from a response. */
export function missingServersNotice({ missing = {} } = {}) {
  const all = Object.entries(missing).map(([server, reason]) => `${server} (${reason})`);
  return all.length > 0 && notice('wait', `Missing data from proxies connected to ${all.join(', ')}.`);
}
