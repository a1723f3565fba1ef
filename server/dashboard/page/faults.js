// The active faults of chaos experiments, which are read from the annotations of their pods.

import { badge, card } from './components.js';
import { h } from './dom.js';
import { linkTo } from './kinds.js';

const FAULT_PREFIX = 'fault.chaos.trireme.io/';
const MAX_LINES = 20;

function faultsOf({ metadata }) {
  return Object.entries(metadata.annotations ?? {}).filter(([key]) => key.startsWith(FAULT_PREFIX)).flatMap(([key, json]) => {
    try {
      const { experiment, until, action } = JSON.parse(json);
      return [{ metadata, experiment, until, type: action.type, result: metadata.annotations[key.replace('fault', 'result')] }];
    } catch {
      return [];
    }
  });
}

/** Renders the faults of these pods, or nothing if there are none. */
export function faults(pods) {
  const all = pods.flatMap(faultsOf);
  const line = (it) =>
    h('a.line', { href: linkTo('pods', it.metadata), title: it.result },
      h('span.grow', h('span.quiet', `${it.metadata.namespace} / `), it.metadata.name),
      h('span.chip', it.experiment), it.result === 'Injected' ? badge('bad', it.type) : badge('wait', 'Not injected'),
      h('span.quiet', `until ${new Date(it.until).toLocaleTimeString()}`));
  const rest = all.length > MAX_LINES && h('.line.quiet', `and ${all.length - MAX_LINES} more`);
  return all.length > 0 && card('Active faults', [all.slice(0, MAX_LINES).map(line), rest]);
}
