// Event list, newest first.

import { h } from './dom.js';
import { linkToReference, pathOf } from './kinds.js';
import { badge, heading, loaded, search, toggle } from './components.js';
import { route } from './route.js';
import { table } from './table.js';
import { nameOf } from './usage.js';
import { objects } from './watch.js';
import { age } from './format.js';

export const timeOf = (event) => Date.parse(event.series?.lastObservedTime ?? event.lastTimestamp ?? event.eventTime ?? event.metadata.creationTimestamp);

export const eventsIn = (namespace, fieldSelector) => objects(pathOf('events', namespace), { fieldSelector });

export const eventsOf = ({ kind, metadata: { namespace, name, uid } }) =>
  eventsIn(namespace, kind === 'Node' ? `involvedObject.kind=Node,involvedObject.name=${name}` : `involvedObject.uid=${uid}`);

export function eventTable(state, { filter, ofOne, none } = {}) {
  const subject = ({ involvedObject: { kind = '', name } }) => `${kind.toLowerCase()}/${name}`;
  const href = (event) => linkToReference(event.involvedObject);
  const occurrences = (event) => event.series?.count ?? event.count ?? 1;
  const columns = [
    { name: 'Last seen', text: (it) => age(timeOf(it)), number: (it) => -timeOf(it) },
    { name: 'Reason', text: (it) => it.reason, show: (it) => badge(it.type === 'Warning' ? 'wait' : 'idle', it.reason) },
    !ofOne && { name: 'Object', text: subject, show: (it) => h('a', { href: href(it) }, subject(it)) },
    { name: 'Message', text: (it) => it.message, wide: true },
    { name: 'Count', text: occurrences, number: occurrences },
  ].filter(Boolean);
  return loaded(state, (items) => table({ name: 'events', items, columns, filter, none, wraps: true, sort: 'Last seen', key: nameOf, href: ofOne ? null : href }));
}

export function events() {
  const { ns, q, warnings } = route.query;
  return [
    heading('Events', h('.grow'), toggle('warnings', 'Only warnings'), search('Filter')),
    h('.card.fill', eventTable(eventsIn(ns, warnings && 'type=Warning'), { filter: q })),
  ];
}
