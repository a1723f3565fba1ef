// The custom resource kinds, each with a link to its objects.

import { h } from './dom.js';
import { kinds, pathOf } from './kinds.js';
import { heading, loaded, search } from './components.js';
import { link, route } from './route.js';
import { table } from './table.js';
import { rows } from './watch.js';

/** A CRD has the same name as its kind in discovery. */
const idOf = (definition) => definition.metadata.name;
const kindOf = (definition) => kinds.get(idOf(definition));
const href = (definition) => link([idOf(definition)]);

const COLUMNS = [
  { name: 'Kind', text: (row) => kindOf(row).name, show: (row) => h('a', { href: href(row) }, kindOf(row).name) },
  { name: 'Group', text: (row) => kindOf(row).group },
  { name: 'Scope', text: (row) => (kindOf(row).namespaced ? 'Namespaced' : 'Cluster') },
];

export function custom() {
  const definitions = rows(pathOf('customresourcedefinitions.apiextensions.k8s.io'));
  const servedKinds = (all) => table({
    name: 'kinds', items: all.filter(kindOf), columns: COLUMNS, filter: route.query.q, sort: 'Kind', key: idOf, href,
    none: 'No CRDs are installed',
  });
  return [heading('Custom resources', h('.grow'), search('Filter')), h('.card.fill', loaded(definitions, servedKinds))];
}
