// Pod details: containers, and diagnostics for a pod that is not running.

import { h } from './dom.js';
import { eventsOf, timeOf } from './events.js';
import { toneOfStatus } from './health.js';
import { badge, card, dropdown, notice } from './components.js';
import { linkHere, updateQuery, route } from './route.js';
import { table } from './table.js';
import { poll, dashboardApi } from './watch.js';
import { count } from './format.js';

const MAX_REASONS = 8;
const MAX_NAMES = 3;
/** Poll interval for scheduling explanations. It is long because each one reads the whole cluster. */
const EXPLAIN_MS = 60_000;

function containersOf({ spec, status }) {
  const statuses = [status.containerStatuses, status.initContainerStatuses, status.ephemeralContainerStatuses].flat();
  const all = [spec.containers, spec.initContainers, spec.ephemeralContainers].flat().filter(Boolean);
  return all.map((it) => ({ state: {}, ...statuses.find((status) => status?.name === it.name), ...it }));
}

/** Returns the container selected in the URL (or kubectl's default container) and a container selector. */
export function selectedContainer(pod) {
  const all = containersOf(pod);
  const name = route.query.container ?? pod.metadata.annotations?.['kubectl.kubernetes.io/default-container'];
  const selected = all.find((it) => it.name === name) ?? all[0];
  return [selected, dropdown('Container', selected.name, all.map((it) => [it.name]), (container) => updateQuery({ container }))];
}

export function containers(pod) {
  const statusText = ({ state, ready }) => (state.running ? (ready ? 'Running' : 'Not ready') : ((state.waiting ?? state.terminated)?.reason ?? 'Waiting'));
  const formatResources = (map = {}) => Object.entries(map).map((pair) => pair.join(' ')).join(', ');
  const href = (it) => linkHere({ tab: 'logs', container: it.name });
  const columns = [
    { name: 'Name', text: (it) => it.name, show: (it) => h('a', { href: href(it) }, it.name) },
    { name: 'State', text: statusText, show: (it) => badge(toneOfStatus(statusText(it)), statusText(it)) },
    { name: 'Restarts', text: (it) => it.restartCount ?? 0 },
    { name: 'Image', text: (it) => it.image, wide: true },
    { name: 'Requests', text: (it) => formatResources(it.resources?.requests) },
    { name: 'Limits', text: (it) => formatResources(it.resources?.limits) },
  ];
  return card('Containers', table({ name: 'containers', items: containersOf(pod), columns, href, key: (it) => it.name }));
}

/** Explains why each node was rejected. Users without permission for that see only the scheduler's summary. */
function placement({ metadata: { namespace, name } }, message) {
  const { nodes = [], help = [] } = poll(dashboardApi('placement', { namespace, pod: name }), EXPLAIN_MS, { key: message }).value ?? {};
  const rejectionReasons = (node) => node.reasons.map((it) => [it.reason.replace('node(s) ', ''), it.detail].filter(Boolean).join(': ')).join('; ');
  const groups = [...Map.groupBy(nodes.filter(rejectionReasons), rejectionReasons)];
  const names = (all) => (all.length > MAX_NAMES ? count(all.length, 'node') : all.map((it) => it.node).join(', '));
  return [
    h('p', message ?? 'No scheduler has processed this pod yet.'),
    groups.slice(0, MAX_REASONS).map(([text, all]) => h('p', h('span.chip', names(all)), text)),
    groups.length > MAX_REASONS && h('p', 'All nodes: ', h('code', `trireme explain pod/${name} -n ${namespace}`)),
    help.length > 0 && h('p', h('strong', 'Suggestions: '), help.join('; ')),
  ];
}

function containerProblem({ name, state: { waiting, terminated }, lastState }) {
  const termination = terminated ?? lastState?.terminated;
  if (waiting ? waiting.reason === 'PodInitializing' : !terminated?.exitCode) return null;
  return h('p', h('span.chip', name), waiting && `${[waiting.reason, waiting.message].filter(Boolean).join(': ')}. `,
    termination && [`Exited with code ${termination.exitCode} (${termination.reason}). `, h('a', { href: linkHere({ tab: 'logs', container: name }) }, 'View logs')]);
}

export function podDiagnostics(pod) {
  const { phase, message, conditions = [] } = pod.status;
  const condition = (type) => conditions.find((it) => it.type === type);
  if (phase === 'Succeeded' || condition('Ready')?.status === 'True' || pod.metadata.deletionTimestamp) return null;
  if (!pod.spec.nodeName) return notice('wait', h('strong', 'Pod is not scheduled'), placement(pod, condition('PodScheduled')?.message));
  const warnings = (eventsOf(pod).value ?? []).filter((it) => it.type === 'Warning' && it.reason !== 'FailedScheduling');
  const [last] = warnings.sort((a, b) => timeOf(b) - timeOf(a));
  return notice(phase === 'Failed' ? 'bad' : 'wait', h('strong', phase === 'Failed' ? 'Pod failed' : 'Pod is not ready'),
    h('p', message ?? condition('Ready')?.message), containersOf(pod).map(containerProblem), last && h('p', h('span.chip', last.reason), last.message));
}
