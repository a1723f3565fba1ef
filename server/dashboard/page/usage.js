// CPU and memory usage of pods and nodes. Nothing is shown if metrics are unavailable or the user may not read
// them.

import { buildUrl, fetchBody } from './api.js';
import { use } from './live.js';
import { repeatWithRetry } from './watch.js';
import { quantity, sum } from './format.js';

/** The interval is long because each request fans out to all nodes. */
const POLL_INTERVAL_MS = 15_000;

export const nameOf = ({ metadata }) => `${metadata.namespace ?? ''}/${metadata.name}`;

/** Returns a map from `nameOf(object)` to `{ cpu, memory }`. */
export function usage(plural, namespace, labelSelector) {
  const scope = plural === 'pods' && namespace ? `namespaces/${encodeURIComponent(namespace)}/` : '';
  const path = buildUrl(`/apis/metrics.k8s.io/v1beta1/${scope}${plural}`, { labelSelector });
  return use(path, (state, signal) =>
    repeatWithRetry(state, signal, POLL_INTERVAL_MS, async () => {
      const { items } = await fetchBody(path, { signal }).catch(() => ({}));
      const totalUsage = (item, resource) => sum(item.containers ?? [item], (it) => quantity(it.usage[resource]));
      state.value = items && new Map(items.map((it) => [nameOf(it), { cpu: totalUsage(it, 'cpu'), memory: totalUsage(it, 'memory') }]));
    })).value;
}
