// Page layout shared by all views: menu, namespace selector, current user and connection status.

import { session, setToken } from './api.js';
import { h } from './dom.js';
import { discover } from './kinds.js';
import { outage, redraw } from './live.js';
import { openPalette, palette } from './palette.js';
import { choice, empty, field, loaded, notice } from './components.js';
import { go, link, refine, route } from './route.js';
import { otherServerLinks } from './servers.js';
import { MENU, view } from './views.js';
import { may, once, poll, dashboardApi } from './watch.js';

function namespaces(everywhere) {
  const { ns = '' } = route.query;
  const { value, error } = poll('/api/v1/namespaces', 15_000);
  if (error) return field('ns', 'Namespace');
  const names = new Set([...(value?.items ?? []).map((it) => it.metadata.name), ns].filter(Boolean));
  const options = [...(everywhere ? [['', 'All namespaces']] : []), ...[...names].map((name) => [name])];
  return choice('Namespace', ns, options, (ns) => go(link(route.parts.slice(0, 1), { ns })));
}

function menu() {
  const closed = { Nodes: may('list', { plural: 'nodes' }) === false, Servers: once(dashboardApi('servers')).error };
  const item = ({ title, key, icon, ids }) =>
    !closed[title] && h('a', { href: link([ids[0]]), title: `g ${key}`, 'aria-current': ids.includes(route.parts[0] ?? 'overview') && 'page' },
      h('svg', { viewBox: '0 0 16 16', 'aria-hidden': true }, h('path', { d: icon })), title);
  return h('nav.menu', Object.entries(MENU).map(([title, entries]) => [h('h3', title), entries.map(item)]));
}

function account() {
  const { username } = session.user;
  const choose = (theme) => {
    localStorage.setItem('theme', theme);
    redraw();
  };
  return h('.account', h('span', { title: username }, username.replace('system:serviceaccount:', '')),
    choice('Theme', localStorage.getItem('theme') ?? '', [['', 'Auto'], ['light', 'Light'], ['dark', 'Dark']], choose),
    session.token && h('button.button', { onclick: () => setToken(null) }, 'Sign out'));
}

/** Catches rendering errors so that navigation keeps working. Custom resources can contain arbitrary data. */
function content() {
  try {
    return view();
  } catch (error) {
    console.error(error);
    return empty('Failed to display this page', h('p', error.message));
  }
}

export function frame() {
  const discovery = discover();
  const everywhere = may('list', { plural: 'pods' });
  if (everywhere === false && !route.query.ns) {
    const shown = route.parts[2] && route.parts[1];
    refine({ ns: shown || (/^system:serviceaccount:([^:]+)/.exec(session.user.username)?.[1] ?? 'default') });
  }
  const side = h('aside.side', h('a.brand', { href: link([]) }, h('img', { src: 'ship.svg', alt: '' }), 'Trireme'), namespaces(everywhere !== false),
    h('button.button', { onclick: openPalette }, h('span.grow.quiet', 'Go to…'), h('kbd', 'Ctrl K')), menu(), account());
  const shown = loaded(discovery, content);
  const lost = outage();
  return h('.frame', side,
    h('main', { key: route.parts.join('/'), class: lost && 'stale' },
      lost && notice('bad outage', h('strong', 'Data may be out of date.'), lost.code ? lost.message : 'The server is not responding.', h('span.quiet', 'Retrying…'), otherServerLinks()),
      shown),
    palette());
}
