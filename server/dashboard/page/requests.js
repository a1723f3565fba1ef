// Live request view (mesh tap).

import { fetchBody } from './api.js';
import { h } from './dom.js';
import { describeFlags, toneOfOutcome } from './metrics.js';
import { assign, use } from './live.js';
import { badge, field, missingServersNotice, heading, loaded, toggle } from './components.js';
import { link, route } from './route.js';
import { table } from './table.js';
import { repeatWithRetry, dashboardApi } from './watch.js';
import { clock, count, duration } from './format.js';

const MAX_CALLS = 2000;
/** Tap ID. Repeated requests with this ID and the same filter continue the same tap. */
const TAP = crypto.randomUUID();

export const reporterOf = (call) => (call.inbound ? call.destination : call.source);

export const responseBadge = (call) => badge(call.failed ? 'bad' : toneOfOutcome(call.outcome), call.outcome);

export const describeCall = (call) =>
  [describeFlags(call.outcome), call.details !== 'via_upstream' && call.details, call.attempts > 1 && `${call.attempts} attempts`].filter(Boolean).join(' · ');

const COLUMNS = [
  { name: 'Time', text: (it) => clock(it.start_unix_us), number: (it) => it.start_unix_us },
  { name: 'Reporter', text: (it) => (it.inbound ? 'server' : 'client') },
  { name: 'From', text: (it) => it.source.name || it.address },
  { name: 'To', text: (it) => it.destination.name || it.address },
  {
    name: 'Request', wide: true, text: (it) => `${it.method} ${it.authority}${it.path} ${describeCall(it)}`,
    show: (it) => [`${it.method} `, h('span.quiet', it.authority), `${it.path} `, h('em.quiet', describeCall(it))],
  },
  { name: 'Response', text: (it) => it.outcome, show: responseBadge },
  { name: 'Duration', text: (it) => duration(it.duration_us / 1000), number: (it) => it.duration_us },
];

function tap(path, state, signal) {
  repeatWithRetry(state, signal, 1000, async () => {
    if (state.paused) return;
    const { found, missing } = await fetchBody(path, { signal });
    const value = [...(state.value ?? []), ...found.calls].slice(-MAX_CALLS);
    Object.assign(state, { value, missing, proxies: found.proxies, skipped: (state.skipped ?? 0) + found.skipped });
  });
}

export function requests() {
  const { ns, workload, pod, path, failed } = route.query;
  const url = dashboardApi('tap', { id: TAP, namespace: ns, workload, pod, path, failed });
  const state = use(url, (state, signal) => tap(url, state, signal));
  const none = state.proxies ? 'Waiting for requests…' : 'No matching pod has a proxy';
  const href = (call) => call.trace && link(['traces', call.trace]);
  return [
    heading('Requests',
      h('span.quiet.grow', state.value && count(state.proxies, 'proxy', 'proxies'), state.skipped > 0 && `; up to ${state.skipped} skipped`),
      toggle('failed', 'Only failures'), pod ? field('pod', 'Pod') : field('workload', 'Workload'), field('path', 'Path prefix'),
      h('button.button', { onclick: () => assign(state, { paused: !state.paused }) }, state.paused ? 'Resume' : 'Pause')),
    missingServersNotice(state),
    h('.card.fill', loaded(state, (items) => table({ name: 'requests', items, columns: COLUMNS, sort: '-Time', key: (it) => it, href, none }))),
  ];
}
