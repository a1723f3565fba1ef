// List view for any kind, with the same columns as kubectl.

import { h } from './dom.js';
import { toneOfRow } from './health.js';
import { kinds, linkTo, pathOf } from './kinds.js';
import { badge, heading, loaded, search, tabs, toggle } from './components.js';
import { link, route } from './route.js';
import { table } from './table.js';
import { nameOf, usage } from './usage.js';
import { rows } from './watch.js';
import { age, bytes, cores } from './format.js';

/** Groups of kinds that are shown as tabs of one page. */
export const KIND_GROUPS = {
  Workloads: ['deployments.apps', 'statefulsets.apps', 'daemonsets.apps', 'jobs.batch', 'cronjobs.batch', 'replicasets.apps'],
  Network: ['services', 'ingresses.networking.k8s.io', 'networkpolicies.networking.k8s.io'],
  Storage: ['persistentvolumeclaims', 'persistentvolumes'],
  Configuration: ['configmaps', 'secrets'],
  RBAC: [
    'serviceaccounts',
    ...['roles', 'rolebindings', 'clusterroles', 'clusterrolebindings'].map((plural) => `${plural}.rbac.authorization.k8s.io`),
  ],
  Rules: [
    ...['virtualservices', 'destinationrules', 'gateways', 'serviceentries'].map((it) => `${it}.networking.istio.io`),
    ...['authorizationpolicies', 'peerauthentications'].map((it) => `${it}.security.istio.io`),
    'httproutes.gateway.networking.k8s.io',
  ],
};
/** Columns of `kubectl get -o wide` that are shown by default. */
const DEFAULT_WIDE_COLUMNS = ['Node', 'Images', 'Internal-IP'];

function columnOf(id, name, names) {
  const text = ({ cells }) => String(cells[name] ?? '').replace('<none>', '');
  const createdAt = ({ metadata }) => metadata.creationTimestamp;
  if (name === 'Name') return { name, text, show: (row) => h('a', { href: linkTo(id, row.metadata) }, text(row)) };
  if (name === 'Age') return { name, text: (row) => age(createdAt(row)), number: (row) => -Date.parse(createdAt(row)) };
  // Drop the server's "(5s ago)" suffix, which would become stale.
  if (name === 'Restarts') return { name, text: (row) => text(row).split(' ')[0] };
  if (name === (names.includes('Status') ? 'Status' : 'Ready')) return { name, text, show: (row) => badge(toneOfRow(row), text(row)) };
  return { name, text };
}

export function objectTable(id, namespace, selectors = {}, filter = '') {
  const kind = kinds.get(id);
  const state = rows(pathOf(id, namespace), selectors);
  const usageByName = ['pods', 'nodes'].includes(id) && usage(id, namespace, selectors.labelSelector);
  return loaded(state, (items) => {
    const names = (state.columns ?? []).filter((it) => !it.priority || route.query.wide || DEFAULT_WIDE_COLUMNS.includes(it.name)).map((it) => it.name);
    const columns = names.map((name) => columnOf(id, name, names));
    if (kind.namespaced && !namespace) columns.splice(1, 0, { name: 'Namespace', text: (row) => row.metadata.namespace });
    for (const [name, format] of usageByName ? [['CPU', cores], ['Memory', bytes]] : []) {
      const number = (row) => usageByName.get(nameOf(row))?.[name.toLowerCase()] ?? -1;
      columns.push({ name, number, text: (row) => (number(row) < 0 ? '' : format(number(row))) });
    }
    return table({
      name: kind.plural, items, columns, filter, stamp: usageByName, none: `No ${kind.title} found`,
      sort: 'Name', key: nameOf, href: (row) => linkTo(id, row.metadata),
    });
  });
}

export function list(kind) {
  const { ns, q } = route.query;
  const [title, groupIds] = Object.entries(KIND_GROUPS).find(([, ids]) => ids.includes(kind.id)) ?? [kind.title];
  const itemCount = rows(pathOf(kind.id, ns)).value?.length;
  return [
    heading(title, h('span.quiet.grow', itemCount?.toLocaleString('en')), toggle('wide', 'All columns'), search('Filter by text or label')),
    groupIds && tabs(groupIds.filter((id) => kinds.has(id)).map((id) => [kinds.get(id).title, link([id]), id === kind.id])),
    h('.card.fill', objectTable(kind.id, ns, {}, q)),
  ];
}
