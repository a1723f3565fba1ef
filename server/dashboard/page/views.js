// The menu, and the mapping from URL to view.

import { custom } from './custom.js';
import { events } from './events.js';
import { kinds } from './kinds.js';
import { KIND_GROUPS, list } from './list.js';
import { object } from './object.js';
import { overview } from './overview.js';
import { empty } from './components.js';
import { requests } from './requests.js';
import { route } from './route.js';
import { servers } from './servers.js';
import { traces } from './traces.js';
import { traffic } from './traffic.js';

const BUILTIN_VIEWS = new Map(Object.entries({ overview, custom, events, servers, traffic, requests, traces }));

const entry = (title, key, icon) => ({ title, key, icon, ids: KIND_GROUPS[title] ?? [title.toLowerCase()] });

/** Menu entries. The keyboard shortcut for an entry is `g` followed by its key. */
export const MENU = {
  Cluster: [
    entry('Overview', 'o', 'M2 2h5v5H2zM9 2h5v5H9zM2 9h5v5H2zM9 9h5v5H9z'),
    entry('Workloads', 'w', 'M8 2l6 3-6 3-6-3zM2 8l6 3 6-3M2 11l6 3 6-3'),
    entry('Pods', 'p', 'M8 1.5l5.5 3v7L8 14.5l-5.5-3v-7zM2.5 4.5L8 8l5.5-3.5M8 8v6.5'),
    entry('Network', 'i', 'M8 2a6 6 0 1 0 .01 0zM2 8h12M8 2q-5 6 0 12q5-6 0-12'),
    entry('Storage', 'd', 'M3 4a5 2 0 0 0 10 0a5 2 0 0 0-10 0v8a5 2 0 0 0 10 0V4M3 8a5 2 0 0 0 10 0'),
    entry('Configuration', 'c', 'M2 4h12M2 8h12M2 12h12M5 2.5v3M11 6.5v3M7 10.5v3'),
    entry('RBAC', 'a', 'M3 7h10v7H3zM5 7V5a3 3 0 0 1 6 0v2M8 10v1'),
    { ...entry('Custom resources', 'x', 'M2 2h12v12H2zM8 5v6M5 8h6'), ids: ['custom'] },
    entry('Events', 'e', 'M8 2a6 6 0 1 0 .01 0zM8 5v3l2 2'),
    entry('Nodes', 'n', 'M2 3h12v8H2zM5 14h6M8 11v3'),
    entry('Servers', 's', 'M2 2h12v5H2zM2 9h12v5H2zM4.5 4.5h1M4.5 11.5h1'),
  ],
  Mesh: [
    entry('Traffic', 'm', 'M6 2h4v4H6zM1 10h4v4H1zM11 10h4v4h-4zM7 6l-4 4M9 6l4 4'),
    entry('Requests', 'r', 'M2 5h12l-3-3M14 11H2l3 3'),
    entry('Traces', 't', 'M2 3h12M4 8h7M7 13h5'),
    entry('Rules', 'u', 'M8 2l5 2v4q0 4-5 6q-5-2-5-6V4z'),
  ],
};

export const ENTRIES = Object.values(MENU).flat();

export function view() {
  const [id = 'overview', ...rest] = route.parts;
  const kind = kinds.get(id);
  if (BUILTIN_VIEWS.has(id)) return BUILTIN_VIEWS.get(id)(...rest);
  if (kind && !rest.length) return list(kind);
  if (kind && rest.length === (kind.namespaced ? 2 : 1)) return object(kind, rest.at(-2), rest.at(-1));
  return empty('Page not found');
}
