// Overview page: cluster health and current problems.

import { h } from './dom.js';
import { eventTable, eventsIn, timeOf } from './events.js';
import { MAX_WRAPPED_ROWS } from './table.js';
import { faults } from './faults.js';
import { total, trafficOf } from './metrics.js';
import { isUnhealthy, toneOfFailures, toneOfRow } from './health.js';
import { trafficHistory } from './history.js';
import { linkTo, pathOf } from './kinds.js';
import { badge, card, empty, heading, loaded, meter } from './components.js';
import { link, route } from './route.js';
import { quorum, serverHealth } from './servers.js';
import { nameOf, usage } from './usage.js';
import { objects, rows } from './watch.js';
import { age, bytes, cores, count, duration, percent, quantity, rate, sum } from './format.js';

const MAX_UNHEALTHY = 8;
const MAX_NODES = 8;
const MAX_DOTS = 120;
/** The share of failed requests from which a service needs attention. */
const MIN_FAILURES = 0.01;

const isReady = (node) => node.status?.conditions?.some((it) => it.type === 'Ready' && it.status === 'True') ?? false;

/** Renders a summary tile, or nothing if the user may not read its data. */
function tile(title, view, state, describe) {
  if (state.error) return null;
  const [headline, tone, statusText] = state.value ? describe(state.value) : ['–', 'idle', 'Loading…'];
  return h('a.card.tile', { href: link([view]) }, h('span.quiet', title), h('strong', headline), badge(tone, statusText));
}

function healthSummary(all, isHealthy, unhealthyLabel) {
  const healthy = all.filter(isHealthy).length;
  if (!all.length) return [0, 'idle', 'None'];
  return [`${healthy} / ${all.length}`, ...(healthy < all.length ? ['wait', `${all.length - healthy} ${unhealthyLabel}`] : ['good', 'All healthy'])];
}

function requests({ found }) {
  const all = total(found.rows.filter((row) => !row.tcp));
  if (!found.seconds || !all.rate) return ['–', 'idle', found.seconds ? 'No requests' : 'Measuring…'];
  return [rate(all.rate), toneOfFailures(all.failures), `${percent(all.failures)} errors · p95 ${duration(all.p95)}`];
}

function failingServices(namespace) {
  const flows = (trafficOf(namespace).value?.found.rows ?? []).filter((row) => !row.tcp);
  const all = [...Map.groupBy(flows, (row) => row.service || row.destination.name)].map(([host, own]) => ({ host, ...total(own) }));
  const line = (it) =>
    h('a.line', { href: link(['traffic'], { q: it.host.split('.')[0] }) },
      h('span.grow', h('span.quiet', 'Service '), it.host.replace(/\.svc\..*/, '') || 'unknown'),
      badge(toneOfFailures(it.failures), `${percent(it.failures)} errors`), h('span.quiet', rate(it.rate)));
  return all.filter((it) => it.failures >= MIN_FAILURES).sort((a, b) => b.failures - a.failures).map(line);
}

function problems(pods, services) {
  const all = pods.filter(isUnhealthy).sort((a, b) => (toneOfRow(b) === 'bad') - (toneOfRow(a) === 'bad'));
  if (!all.length && !services.length) return empty('No pending or failing pods, and no failing services');
  const line = (pod) =>
    h('a.line', { href: linkTo('pods', pod.metadata) },
      h('span.grow', h('span.quiet', `${pod.metadata.namespace} / `), pod.metadata.name),
      badge(toneOfRow(pod), pod.cells.Status === 'Running' ? `${pod.cells.Ready} ready` : pod.cells.Status),
      h('span.quiet', age(pod.metadata.creationTimestamp)));
  const serviceLines = [services.slice(0, MAX_UNHEALTHY), moreLink(services.length - MAX_UNHEALTHY, link(['traffic']))];
  return [serviceLines, all.slice(0, MAX_UNHEALTHY).map(line), moreLink(all.length - MAX_UNHEALTHY, link(['pods'], { 'sort-pods': 'Status' }))];
}

const moreLink = (number, href) => number > 0 && h('a.line.quiet', { href }, `and ${number.toLocaleString('en')} more`);

function nodeList(nodes, pods) {
  const usageByName = usage('nodes');
  const podsByNode = Map.groupBy(pods, (pod) => pod.cells.Node);
  const line = (node) => {
    const nodePods = podsByNode.get(node.metadata.name) ?? [];
    const gauge = (label, format) => {
      const [current, allocatable] = [usageByName?.get(nameOf(node)), node.status?.allocatable].map((it) => it?.[label.toLowerCase()]);
      return current >= 0 && h('span.gauge', `${label} ${format(current)}`, meter(current / quantity(allocatable)));
    };
    const dot = (pod) => h('a', { class: toneOfRow(pod), href: linkTo('pods', pod.metadata), tabindex: -1, title: `${nameOf(pod)}: ${pod.cells.Status}` });
    return h('.line.machine',
      h('a', { href: linkTo('nodes', node.metadata) }, node.metadata.name),
      isReady(node) ? h('span.quiet', count(nodePods.length, 'pod')) : badge('bad', 'NotReady'),
      h('.grow'), gauge('CPU', cores), gauge('Memory', bytes), h('.dots', nodePods.slice(0, MAX_DOTS).map(dot)));
  };
  const visible = nodes.toSorted((a, b) => isReady(a) - isReady(b)).slice(0, MAX_NODES);
  return nodes.length ? [visible.map(line), moreLink(nodes.length - MAX_NODES, link(['nodes']))] : empty('No node has joined');
}

/** Lists the newest warning events, except scheduling and startup probe failures of pods that have since become healthy. */
function warnings(namespace, pods) {
  const state = eventsIn(namespace, 'type=Warning');
  const started = new Set(pods.filter((it) => !isUnhealthy(it)).map((it) => it.metadata.uid));
  const isResolved = (it) => started.has(it.involvedObject.uid) && (it.reason === 'FailedScheduling' || it.message?.startsWith('Startup probe'));
  const newestFirst = state.value?.filter((it) => !isResolved(it)).sort((one, other) => timeOf(other) - timeOf(one));
  return eventTable({ ...state, value: newestFirst?.slice(0, MAX_WRAPPED_ROWS) }, { none: 'No warnings' });
}

export function overview() {
  const { ns } = route.query;
  const [pods, nodes] = [rows(pathOf('pods', ns)), objects(pathOf('nodes'))];
  return [
    heading('Overview'),
    h('.tiles',
      tile('Servers', 'servers', serverHealth(), (all) => [`${sum(all, (it) => +it.healthy)} / ${all.length}`, ...quorum(all)]),
      tile('Nodes', 'nodes', nodes, (all) => healthSummary(all, isReady, 'not ready')),
      tile('Pods', 'pods', pods, (all) => healthSummary(all, (it) => !isUnhealthy(it), 'pending or failing')),
      tile('Mesh requests', 'traffic', trafficOf(ns), requests)),
    faults(pods.value ?? []),
    h('.pair', card('Needs attention', loaded(pods, (all) => problems(all, failingServices(ns)))), !nodes.error && card('Nodes', loaded(nodes, (all) => nodeList(all, pods.value ?? [])))),
    trafficHistory('sent', ns) || trafficHistory('received', ns),
    card('Warnings', warnings(ns, pods.value ?? [])),
  ];
}
