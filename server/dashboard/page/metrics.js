// Mesh traffic metrics and their aggregation.

import { poll, dashboardApi } from './watch.js';
import { sum } from './format.js';

/** Must match the proxy's duration histogram, which is in microseconds. */
const BUCKETS_PER_DOUBLING = 4;

export const trafficOf = (namespace) => poll(dashboardApi('traffic', { namespace }), 1000);

function sumByKey(maps) {
  const all = new Map();
  for (const [key, number] of maps.flatMap(Object.entries)) all.set(key, (all.get(key) ?? 0) + number);
  return [...all];
}

/** Aggregates traffic rows. If there are HTTP rows, TCP rows contribute only their byte counts. */
export function total(all) {
  const rows = all.every((row) => row.tcp) ? all : all.filter((row) => !row.tcp);
  const buckets = sumByKey(rows.map((row) => row.counts.durations)).sort(([a], [b]) => a - b);
  const quantile = (fraction) => {
    let remaining = fraction * sum(buckets, ([, number]) => number);
    const found = buckets.find(([, number]) => (remaining -= number) <= 0);
    return found && 2 ** ((Number(found[0]) + 0.5) / BUCKETS_PER_DOUBLING) / 1000;
  };
  const number = sum(rows, (row) => row.counts.total);
  return {
    rate: sum(rows, (row) => row.rate),
    bytesRate: sum(all, (row) => row.bytes_rate),
    failures: number && sum(rows, (row) => row.counts.failed) / number,
    outcomes: sumByKey(rows.map((row) => row.counts.outcomes)).map(([outcome, occurrences]) => [outcome, occurrences / number]).sort(),
    tcp: rows.length > 0 && rows.every((row) => row.tcp),
    mutual: all.length > 0 && all.every((row) => row.mutual),
    p50: quantile(0.5),
    p95: quantile(0.95),
    p99: quantile(0.99),
  };
}

const FLAGS = {
  UH: 'no healthy upstream', UF: 'upstream connection failure', UO: 'circuit breaker', NR: 'no route', NC: 'no such subset or service',
  URX: 'retry limit exceeded', UT: 'timeout', UC: 'upstream disconnected', UR: 'upstream reset', DC: 'client disconnected',
  DI: 'delay injected', FI: 'fault injected', RL: 'rate limit', UAEX: 'denied by external authorization',
};

/** Describes the Envoy response flags of an outcome. */
export const describeFlags = (outcome) => (outcome.split(' ')[1] ?? '').split(',').map((flag) => FLAGS[flag]).filter(Boolean).join(', ');

export const toneOfOutcome = (outcome) => (/^([123]|grpc-0)/.test(outcome) ? 'good' : /^[4g]/.test(outcome) ? 'wait' : 'bad');
