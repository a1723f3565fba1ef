// Page layout shared by all views: menu, namespace selector, current user and connection status.

import { session, setToken } from './api.js';
import { h } from './dom.js';
import { discover } from './kinds.js';
import { outage, redraw } from './live.js';
import { openPalette, palette } from './palette.js';
import { dropdown, empty, field, loaded, notice } from './components.js';
import { go, link, updateQuery, route } from './route.js';
import { otherServerLinks } from './servers.js';
import { MENU, view } from './views.js';
import { isAuthorized, once, poll, dashboardApi } from './watch.js';

function namespaces(clusterWide) {
  const { ns = '' } = route.query;
  const { value, error } = poll('/api/v1/namespaces', 15_000);
  if (error) return field('ns', 'Namespace');
  const names = new Set([...(value?.items ?? []).map((it) => it.metadata.name), ns].filter(Boolean));
  const options = [...(clusterWide ? [['', 'All namespaces']] : []), ...[...names].map((name) => [name])];
  return dropdown('Namespace', ns, options, (ns) => go(link(route.parts.slice(0, 1), { ns })));
}

function menu() {
  const hidden = { Nodes: isAuthorized('list', { plural: 'nodes' }) === false, Servers: once(dashboardApi('servers')).error };
  const item = ({ title, key, icon, ids }) =>
    !hidden[title] && h('a', { href: link([ids[0]]), title: `g ${key}`, 'aria-current': ids.includes(route.parts[0] ?? 'overview') && 'page' },
      h('svg', { viewBox: '0 0 16 16', 'aria-hidden': true }, h('path', { d: icon })), title);
  return h('nav.menu', Object.entries(MENU).map(([title, entries]) => [h('h3', title), entries.map(item)]));
}

function account() {
  const { username } = session.user;
  const setTheme = (theme) => {
    localStorage.setItem('theme', theme);
    redraw();
  };
  return h('.account', h('span', { title: username }, username.replace('system:serviceaccount:', '')),
    dropdown('Theme', localStorage.getItem('theme') ?? '', [['', 'Auto'], ['light', 'Light'], ['dark', 'Dark']], setTheme),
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
  const clusterWide = isAuthorized('list', { plural: 'pods' });
  if (clusterWide === false && !route.query.ns) {
    const objectNamespace = route.parts[2] && route.parts[1];
    updateQuery({ ns: objectNamespace || (/^system:serviceaccount:([^:]+)/.exec(session.user.username)?.[1] ?? 'default') });
  }
  const sidebar = h('aside.side', h('a.brand', { href: link([]) }, h('img', { src: 'ship.svg', alt: '' }), 'Trireme'), namespaces(clusterWide !== false),
    h('button.button', { onclick: openPalette }, h('span.grow.quiet', 'Go to…'), h('kbd', 'Ctrl K')), menu(), account());
  const body = loaded(discovery, content);
  const outageError = outage();
  return h('.frame', sidebar,
    h('main', { key: route.parts.join('/'), class: outageError && 'stale' },
      outageError && notice('bad outage', h('strong', 'Data may be out of date.'), outageError.code ? outageError.message : 'The server is not responding.', h('span.quiet', 'Retrying…'), otherServerLinks()),
      body),
    palette());
}
