// API discovery. Resources, including custom resources, are identified by their kubectl names: `pods`,
// `deployments.apps`.

import { link } from './route.js';
import { poll } from './watch.js';

const DISCOVERY = 'application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList';
const POLL_INTERVAL_MS = 60_000;

export const kinds = new Map();

/** Populates `kinds`. Returns a state whose value is set once discovery is complete. */
export function discover() {
  const responses = ['/api', '/apis'].map((path) => poll(path, POLL_INTERVAL_MS, { accept: DISCOVERY }));
  kinds.clear();
  for (const { metadata, versions } of responses.flatMap((it) => it.value?.items ?? [])) {
    const group = metadata?.name ?? '';
    for (const { version, resources } of versions ?? []) {
      for (const { resource: plural, responseKind, scope, verbs, subresources } of resources ?? []) {
        const id = group ? `${plural}.${group}` : plural;
        if (kinds.has(id) || !verbs?.includes('watch')) continue;
        const root = group ? `/apis/${group}/${version}` : `/api/${version}`;
        const scales = subresources?.some((it) => it.subresource === 'scale');
        const name = responseKind?.kind ?? plural;
        const title = [...plural].map((letter, index) => (name[index]?.toLowerCase() === letter ? name[index] : letter)).join('');
        kinds.set(id, { id, group, plural, root, name, title, scales, namespaced: scope === 'Namespaced' });
      }
    }
  }
  return responses.find((it) => !it.value) ?? responses[0];
}

export function pathOf(id, namespace, ...rest) {
  const { root, plural, namespaced } = kinds.get(id);
  const parts = [...(namespaced && namespace ? ['namespaces', namespace] : []), plural, ...rest];
  return [root, ...parts.map(encodeURIComponent)].join('/');
}

export const linkTo = (id, { namespace, name }, query) => link([id, kinds.get(id).namespaced && namespace, name], query);

/** Returns the link to an owner or an event's involved object, if its kind is served. */
export function linkToReference({ apiVersion = '', kind, namespace, name }) {
  const group = apiVersion.includes('/') ? apiVersion.split('/')[0] : '';
  const found = [...kinds.values()].find((it) => it.name === kind && it.group === group);
  return found && linkTo(found.id, { namespace, name });
}
