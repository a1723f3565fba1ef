// The cards that summarize what an object specifies: environment, volumes, data, routes and policies.

import { card, detailList } from './components.js';
import { h } from './dom.js';
import { bytes } from './format.js';
import { linkTo } from './kinds.js';

/** Longer values are cut. The YAML tab shows them in full. */
const MAX_VALUE_LENGTH = 4000;

const cut = (text) => (text.length > MAX_VALUE_LENGTH ? `${text.slice(0, MAX_VALUE_LENGTH)}…` : text);
const linked = (id, namespace, name) => h('a', { href: linkTo(id, { namespace, name }) }, name);
const section = (title, rows = []) => rows.length > 0 && card(title, h('dl.values', rows.map(([name, value]) => [h('dt', name), h('dd', value)])));

/** Flattens a value to `path: value` texts. */
function settings(value, path = '') {
  if (value === undefined || value === null) return [];
  const isLeaf = typeof value !== 'object' || (Array.isArray(value) && value.every((it) => typeof it !== 'object'));
  if (isLeaf) return [(path && `${path}: `) + [value].flat().join(', ')];
  return Object.entries(value).flatMap(([name, inner]) => settings(inner, Array.isArray(value) ? path : `${path && `${path}.`}${name}`));
}

/** Shows a value as chips, with one line for each object in a list. */
function describe(value) {
  if (Array.isArray(value) && typeof value[0] === 'object') return value.map((it) => h('', describe(it)));
  return settings(value).map((text) => h('span.chip', cut(text)));
}

const describeFields = (fields) => Object.entries(fields).map(([name, value]) => [name, describe(value)]);

function environment({ name, env = [], envFrom = [] }, namespace) {
  const source = (configMap, secret) => {
    const [title, id, reference] = configMap ? ['ConfigMap ', 'configmaps', configMap] : ['Secret ', 'secrets', secret];
    return reference && [title, linked(id, namespace, reference.name), reference.key && `, key ${reference.key}`];
  };
  return section(`Environment of ${name}`, [
    ...envFrom.map((it) => [`${it.prefix ?? ''}*`, source(it.configMapRef, it.secretRef)]),
    ...env.map(({ name, value = '', valueFrom: from }) => [name, from ? (source(from.configMapKeyRef, from.secretKeyRef) ?? describe(from)) : cut(value)]),
  ]);
}

function podCards(spec, namespace) {
  const containers = [...spec.containers, ...(spec.initContainers ?? [])];
  const volume = ({ name, ...sources }) => {
    const [[type, source] = ['emptyDir', {}]] = Object.entries(sources);
    const id = { configMap: 'configmaps', secret: 'secrets', persistentVolumeClaim: 'persistentvolumeclaims' }[type];
    const mounts = containers.flatMap((container) => (container.volumeMounts ?? []).filter((it) => it.name === name)
      .map((it) => h('.quiet', `${container.name}: ${it.mountPath}${it.readOnly ? ' (read-only)' : ''}`)));
    return [name, [`${type} `, id ? linked(id, namespace, source.name ?? source.secretName ?? source.claimName) : (source.path ?? source.driver), mounts]];
  };
  // The injected proxy's variables are the same in every pod.
  const own = containers.filter((it) => it.name !== 'istio-proxy');
  return [own.map((it) => environment(it, namespace)), section('Volumes', spec.volumes?.map(volume))];
}

/** Shows the routes of a VirtualService or the rules of a Gateway API route. */
function routes(title, all) {
  const route = ({ name, match, matches = match, route: destinations, backendRefs = destinations, ...rest }) => {
    const total = backendRefs?.reduce((sum, it) => sum + (it.weight ?? 0), 0);
    const target = ({ destination: to, weight = 0, ...reference }) => {
      const address = to ? [to.host, to.port?.number] : [[reference.name, reference.namespace].filter(Boolean).join('.'), reference.port];
      return h('', address.filter(Boolean).join(':'), to?.subset && ` (${to.subset})`, total > 0 && ` ${+((100 * weight) / total).toFixed(1)}%`);
    };
    return h('.line', detailList({ Name: name, Match: matches?.length ? describe(matches) : 'All traffic', To: backendRefs?.map(target), With: describe(rest) }));
  };
  return all?.length > 0 && card(title, all.map(route));
}

export function specCards({ metadata: { namespace }, spec, data = {}, binaryData = {} }, { id, group }) {
  const sizes = (encoded) => Object.entries(encoded).map(([key, it]) => [key, bytes(Math.floor(it.replaceAll('=', '').length * 0.75))]);
  const pod = id === 'pods' ? spec : ['apps', 'batch'].includes(group) && (spec.jobTemplate?.spec ?? spec).template?.spec;
  if (pod) return podCards(pod, namespace);
  if (id === 'secrets') return section('Keys', sizes(data));
  if (id === 'configmaps') return section('Data', [...Object.entries(data).map(([key, it]) => [key, h('pre', cut(it))]), ...sizes(binaryData)]);
  if (/^(virtualservices\.networking\.istio|\w+routes\.gateway\.networking\.k8s)\.io$/.test(id)) {
    const { http, tls, tcp, rules, ...rest } = spec;
    return [section('Applies to', describeFields(rest)), routes('HTTP routes', http), routes('TLS routes', tls), routes('TCP routes', tcp), routes('Rules', rules)];
  }
  return /(\.istio|networking\.k8s)\.io$/.test(group) && section('Settings', describeFields(spec));
}
