// Detail view for an object of any kind: summary, conditions, pods and events.

import { actions } from './actions.js';
import { h } from './dom.js';
import { eventTable, eventsOf } from './events.js';
import { toneOfCondition } from './health.js';
import { linkTo, linkToReference, pathOf } from './kinds.js';
import { objectTable } from './list.js';
import { logs } from './logs.js';
import { badge, card, empty, detailList, heading, loaded, tabs } from './components.js';
import { faults } from './faults.js';
import { containers, podDiagnostics } from './pod.js';
import { link, route } from './route.js';
import { shell } from './shell.js';
import { trafficHistory } from './history.js';
import { manifest } from './manifest.js';
import { specCards } from './summaries.js';
import { nameOf, usage } from './usage.js';
import { isAuthorized, objects, poll } from './watch.js';
import { age, bytes, cores, quantity, sum } from './format.js';

const chips = (texts = []) => texts.map((text) => h('span.chip', text));
const pairs = (map) => Object.entries(map ?? {}).map((pair) => pair.join('='));

const DETAILS_BY_KIND = {
  pods: ({ spec, status }) => ({
    Phase: status.phase,
    Node: spec.nodeName && h('a', { href: linkTo('nodes', { name: spec.nodeName }) }, spec.nodeName),
    Address: status.podIPs?.map((it) => it.ip).join(', '),
    'Service account': spec.serviceAccountName,
  }),
  nodes: ({ spec, status: { addresses, allocatable, nodeInfo } }) => ({
    Addresses: addresses?.map((it) => it.address).join(', '),
    Allocatable: allocatable && `${quantity(allocatable.cpu)} cores, ${bytes(quantity(allocatable.memory))}, ${allocatable.pods} pods`,
    System: nodeInfo && `${nodeInfo.osImage}, ${nodeInfo.kernelVersion}`,
    Taints: chips(spec.taints?.map((it) => `${it.key}:${it.effect}`)),
  }),
  services: ({ spec }) => ({
    Type: spec.type,
    Address: spec.clusterIP ?? spec.externalName,
    Ports: chips(spec.ports?.map((it) => `${it.port} → ${it.targetPort}/${it.protocol}`)),
  }),
};

const isWorkload = (kind) => ['apps', 'batch'].includes(kind.group);

const workloadDetails = ({ spec, status }) => ({
  Ready: spec.replicas >= 0 && `${status.readyReplicas ?? 0} of ${spec.replicas}`,
  Schedule: spec.schedule,
  Images: chips(spec.template?.spec.containers.map((it) => it.image)),
});

/** Returns the selectors for an object's pods, if it has any. */
function podsOf(kind, { metadata, spec }) {
  if (kind.id === 'nodes') return { fieldSelector: `spec.nodeName=${metadata.name}` };
  const selector = kind.id === 'services' ? { matchLabels: spec.selector } : isWorkload(kind) && spec.selector;
  const term = ({ key, operator, values }) => ({ Exists: key, DoesNotExist: `!${key}` })[operator] ?? `${key} ${operator.toLowerCase()} (${values})`;
  const labelSelector = [...pairs(selector?.matchLabels), ...(selector?.matchExpressions ?? []).map(term)].join();
  return labelSelector && { labelSelector };
}

/** Describes the current usage of a pod or node, or of all pods that an object selects. */
function usageOf(object, { id }, pods) {
  const { namespace, labels } = object.metadata;
  const all = id === 'pods' || id === 'nodes'
    ? [usage(id, namespace, pairs(labels).join())?.get(nameOf(object))]
    : [...((pods && usage('pods', namespace, pods.labelSelector)?.values()) || [])];
  return all[0] && `CPU ${cores(sum(all, (it) => it.cpu))}, memory ${bytes(sum(all, (it) => it.memory))}`;
}

function summary(object, kind) {
  const { namespace, creationTimestamp, deletionTimestamp, finalizers, ownerReferences, labels } = object.metadata;
  const { conditions } = object.status;
  const pods = podsOf(kind, object);
  const condition = (it) =>
    h('.line', badge(toneOfCondition(it), `${it.type}: ${it.status}`), h('span.grow.quiet', it.message || it.reason), h('span.quiet', age(it.lastTransitionTime)));
  return [
    kind.id === 'pods' && faults([object]),
    kind.id === 'pods' && podDiagnostics(object),
    h('.pair',
      card(kind.name, detailList({
        Age: age(creationTimestamp),
        Deletion: deletionTimestamp && badge('wait', finalizers?.length ? `waiting for ${finalizers.join(', ')}` : 'terminating'),
        Owner: ownerReferences?.map((it) => h('a', { href: linkToReference({ ...it, namespace }) }, `${it.kind} ${it.name} `)),
        ...(isWorkload(kind) ? workloadDetails(object) : DETAILS_BY_KIND[kind.id]?.(object)),
        Usage: usageOf(object, kind, pods),
        Labels: chips(pairs(labels)),
      })),
      Array.isArray(conditions) && conditions.length > 0 && card('Conditions', conditions.map(condition))),
    kind.id === 'pods' && containers(object),
    pods && card('Pods', objectTable('pods', namespace, pods)),
    isWorkload(kind) && ['received', 'sent'].map((side) => trafficHistory(side, namespace, object.metadata.name)),
    specCards(object, kind),
    card('Events', eventTable(eventsOf(object), { ofOne: true })),
  ];
}

/**
 * Watches one object, or polls it if the user may get but not list it. The value is null if the object does not
 * exist.
 */
function watchObject(kind, namespace, name) {
  const listed = objects(pathOf(kind.id, namespace), { fieldSelector: `metadata.name=${name}` });
  return listed.error ? poll(pathOf(kind.id, namespace, name), 3000) : { value: listed.value && (listed.value[0] ?? null) };
}

export function object(kind, namespace, name) {
  const state = watchObject(kind, namespace, name);
  const found = state.value && { kind: kind.name, spec: {}, status: {}, ...state.value };
  const isPod = kind.id === 'pods';
  const canAccess = (verb, subresource) => isPod && isAuthorized(verb, kind, { namespace, name, subresource }) !== false;
  const views = [['Summary', summary], canAccess('get', 'log') && ['Logs', logs], canAccess('create', 'exec') && ['Shell', shell], ['YAML', manifest]].filter(Boolean);
  const [current, view] = views.find(([title]) => title.toLowerCase() === route.query.tab) ?? views[0];
  const tapFilter = isPod ? { pod: name } : /^(deployments|statefulsets|daemonsets)\.apps$/.test(kind.id) && { workload: name };
  return [
    h('.crumbs', h('a', { href: link([kind.id]) }, kind.title), namespace && [' / ', h('a', { href: link([kind.id], { ns: namespace }) }, namespace)]),
    heading(name, h('.grow'), tapFilter && h('a.button', { href: link(['requests'], { ns: namespace, ...tapFilter }) }, 'Requests'), found && actions(found, kind)),
    tabs(views.map(([title]) => [title, link(route.parts, { tab: title.toLowerCase(), container: route.query.container }), title === current])),
    loaded(state, () => (found ? view(found, kind) : empty(`${kind.name} ${name} not found`, h('p', 'It will appear here when it is created.')))),
  ];
}
