// Raft status: leader, replication lag and failure tolerance.

import { h } from './dom.js';
import { badge, card, detailList, heading, loaded, notice } from './components.js';
import { poll, dashboardApi } from './watch.js';
import { count } from './format.js';

let lastKnown = [];

export function serverHealth() {
  const state = poll(dashboardApi('servers'), 2000);
  lastKnown = state.value ?? lastKnown;
  return state;
}

/** Returns links to this view on the other servers, for use when the current server is unreachable. */
export const otherServerLinks = () =>
  lastKnown.filter((it) => !it.asked && location.protocol === 'https:')
    .map((it) => h('a', { href: `https://${it.address}/dashboard/${location.hash}` }, `Go to ${it.name}`));

/** Returns the tone and description of the quorum status. */
export function quorum(servers) {
  const voters = servers.filter((it) => it.voter);
  const healthy = voters.filter((it) => it.healthy);
  const failureTolerance = healthy.length - (Math.floor(voters.length / 2) + 1);
  if (failureTolerance < 0) return ['bad', 'No quorum'];
  if (!servers.some((it) => it.role === 'leader')) return ['bad', 'No leader'];
  const tone = healthy.length < voters.length ? 'wait' : 'good';
  return [tone, failureTolerance ? `Tolerates ${count(failureTolerance, 'server failure')}` : 'No failure tolerance'];
}

function server(it, maxAppliedIndex) {
  const formatNumber = (value) => value.toLocaleString('en');
  return card([h('span.grow', it.name), badge(it.healthy ? (it.role === 'leader' ? 'good' : 'idle') : 'bad', it.term ? it.role : 'unreachable')],
    detailList({
      Address: it.address + (it.asked ? ' (connected)' : ''),
      Error: it.message,
      ...(it.term && {
        Term: formatNumber(it.term),
        'Last log index': formatNumber(it.last_log_index),
        'Applied index': formatNumber(it.applied_index),
        Lag: count(maxAppliedIndex - it.applied_index, 'entry', 'entries'),
        Revision: formatNumber(it.revision),
        Version: it.program,
      }),
    }));
}

export const servers = () => [
  heading('Servers'),
  loaded(serverHealth(), (all) => {
    const [tone, text] = quorum(all);
    const voters = all.filter((it) => it.voter).length;
    const maxAppliedIndex = Math.max(...all.map((it) => it.applied_index));
    return [
      notice(tone, h('strong', `${text}. `), `Quorum requires ${Math.floor(voters / 2) + 1} of ${count(voters, 'voter')}.`),
      h('.tiles.large', all.map((it) => server(it, maxAppliedIndex))),
    ];
  }),
];
