// Charts of the last hour of mesh traffic.

import { card, missingServersNotice } from './components.js';
import { h } from './dom.js';
import { duration, percent, rate } from './format.js';
import { dashboardApi, poll } from './watch.js';

const POLL_INTERVAL_MS = 10_000;
const HEIGHT = 100;

/** Draws one bar for each `[minute, value]`. The last minute is still in progress. */
function chart(title, tone, points, format) {
  const peak = Math.max(...points.map(([, value]) => value));
  const time = (minute) => new Date(minute * 60_000).toTimeString().slice(0, 5);
  const bar = ([minute, value], x) => {
    const height = value && Math.max(2, (value / peak) * HEIGHT);
    return h('rect', { x, y: HEIGHT - height, width: 0.8, height }, h('title', `${time(minute)}: ${format(value)}`));
  };
  const attributes = { viewBox: `0 0 ${points.length} ${HEIGHT}`, preserveAspectRatio: 'none', role: 'img', 'aria-label': title };
  return h('.chart', { class: tone },
    h('p', h('span', title), h('span.quiet', `peak ${format(peak)}`)),
    h('svg', attributes, points.map(bar)),
    h('p.quiet', h('span', time(points[0][0])), h('span', 'now')));
}

/** Shows the requests that a workload or namespace `sent` or `received`, if there were any. */
export function trafficHistory(side, namespace, workload) {
  const { value } = poll(dashboardApi('history', { namespace, workload }), POLL_INTERVAL_MS);
  const steps = Object.entries(value?.found ?? {}).map(([minute, step]) => [minute, step[side]]);
  const points = (valueOf) => steps.map(([minute, it]) => [minute, it.requests && valueOf(it)]);
  return steps.some(([, it]) => it.requests) && card(`Requests ${side} in the last hour`, missingServersNotice(value), h('.tiles',
    chart('Rate', '', points((it) => it.requests / 60), rate),
    chart('Errors', 'bad', points((it) => it.failed / it.requests), percent),
    chart('Mean latency', '', points((it) => it.duration_us / it.requests / 1000), duration)));
}
