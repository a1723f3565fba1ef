// Raft status: leader, replication lag and failure tolerance.

import { h } from './dom.js';
import { badge, card, detailList, heading, loaded, notice } from './components.js';
import { poll, dashboardApi, objects } from './watch.js';
import { pathOf } from './kinds.js';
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

const isReady = ({ status }) => status?.conditions?.some((it) => it.type === 'Ready' && it.status === 'True');

/** Returns whether a node runs release 0.1, which uses only the servers that existed when the node joined. */
const hasFixedServers = ({ status }) => status.nodeInfo?.kubeletVersion?.includes('-trireme0.1.');

/** Returns the number of servers that a node can reach. A node reports them only if they are a minority. */
const reachableServers = ({ metadata }) => metadata.annotations?.['trireme.dev/reachable-servers']?.split(',').length ?? Infinity;

/** Returns the tone, summary and optional explanation of the quorum status, by the same rules as `trireme status`. */
export function quorum(servers) {
  const voters = servers.filter((it) => it.voter);
  const healthy = voters.filter((it) => it.healthy);
  const required = Math.floor(voters.length / 2) + 1;
  // Only a reachable server reports a term. The leader may reach servers that this one does not.
  if (voters.filter((it) => it.term).length < required) return ['bad', healthy.length ? 'Quorum is unknown' : 'No quorum'];
  // A deposed leader keeps its role until it learns of the new term.
  const [leader] = servers.filter((it) => it.role === 'leader').sort((a, b) => b.term - a.term);
  if (!leader) return ['bad', 'No leader'];
  // A server can respond on its API port while its Raft port is partitioned.
  if (leader.message.includes('a quorum of the servers does not respond')) return ['bad', 'No quorum'];
  const tone = healthy.length < required ? 'bad' : healthy.length < voters.length ? 'wait' : 'good';
  if (healthy.length <= required) return [tone, 'No failure tolerance'];
  const nodes = objects(pathOf('nodes'));
  const unknown = 'Failure tolerance is unknown';
  if (!nodes.value) return [tone === 'good' ? 'idle' : tone, unknown, nodes.error && 'The nodes cannot be listed.'];
  const ready = nodes.value.filter(isReady);
  const limits = ready.map((it) => reachableServers(it) - 1).filter((it) => it < healthy.length - required);
  const tolerance = Math.min(healthy.length - required, ...limits);
  const fixed = ready.filter(hasFixedServers).length;
  if (fixed && tolerance) return ['wait', unknown, `Nodes of release 0.1 use only the servers that existed when they joined. Upgrade ${count(fixed, 'node')}.`];
  const summary = tolerance ? `Tolerates ${count(tolerance, 'server failure')}` : 'No failure tolerance';
  if (limits.length) return ['wait', summary, `Only a minority of the servers is reachable from ${count(limits.length, 'node')}.`];
  return [tone, summary];
}

/** Returns a server's Raft role, or the reason why it reports none. */
function roleOf({ term, role, message }) {
  if (term) return role;
  if (message.startsWith('being repaired')) return 'repairing';
  return message.startsWith('the store is damaged') ? 'damaged' : 'unreachable';
}

function server(it, maxAppliedIndex) {
  const formatNumber = (value) => value.toLocaleString('en');
  return card([h('span.grow', it.name), badge(it.healthy ? (it.role === 'leader' ? 'good' : 'idle') : 'bad', roleOf(it))],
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
    const [tone, text, explanation] = quorum(all);
    const voters = all.filter((it) => it.voter).length;
    const maxAppliedIndex = Math.max(...all.map((it) => it.applied_index));
    return [
      notice(tone, h('strong', `${text}. `), `Quorum requires ${Math.floor(voters / 2) + 1} of ${count(voters, 'voter')}. ${explanation || ''}`),
      h('.tiles.large', all.map((it) => server(it, maxAppliedIndex))),
    ];
  }),
];
