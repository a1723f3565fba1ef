// CPU and memory usage of pods and nodes. Nothing is shown if metrics are unavailable or the user may not read
// them.

import { address, fetchBody } from './api.js';
import { use } from './live.js';
import { repeatWithRetry } from './watch.js';
import { quantity, sum } from './format.js';

/** The interval is long because each request fans out to all nodes. */
const POLL_INTERVAL_MS = 15_000;

export const nameOf = ({ metadata }) => `${metadata.namespace ?? ''}/${metadata.name}`;

/** Returns a map from `nameOf(object)` to `{ cpu, memory }`. */
export function usage(plural, namespace, labelSelector) {
  const scope = plural === 'pods' && namespace ? `namespaces/${encodeURIComponent(namespace)}/` : '';
  const path = address(`/apis/metrics.k8s.io/v1beta1/${scope}${plural}`, { labelSelector });
  return use(path, (state, signal) =>
    repeatWithRetry(state, signal, POLL_INTERVAL_MS, async () => {
      const { items } = await fetchBody(path, { signal }).catch(() => ({}));
      const used = (item, what) => sum(item.containers ?? [item], (it) => quantity(it.usage[what]));
      state.value = items && new Map(items.map((it) => [nameOf(it), { cpu: used(it, 'cpu'), memory: used(it, 'memory') }]));
    })).value;
}
