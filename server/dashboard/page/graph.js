// Traffic graph: workloads call services, and services route to workloads.

import { h } from './dom.js';
import { total } from './metrics.js';
import { toneOfFailures } from './health.js';
import { BOX, layOut } from './layout.js';
import { linkHere, route } from './route.js';
import { bytes, duration, percent, rate } from './format.js';

const MAX_LABEL_LENGTH = 22;
/** Minimum scale of a large graph. Beyond this, the graph scrolls. */
const MIN_SCALE = 0.7;
/** Horizontal offset that separates upward edges from downward edges. */
const BACK_EDGE_OFFSET = 64;

const workload = ({ namespace, name }) =>
  (name ? { id: `${namespace}/${name}`, type: 'workload', namespace, name } : { id: 'outside', type: 'outside', name: 'outside the mesh' });

export function service(host) {
  const [, name = host, namespace] = /^([^.]+)\.([^.]+)\.svc\./.exec(host) ?? [];
  return { id: `@${host}`, type: 'service', namespace, name: name || 'unknown' };
}

/** Returns the graph nodes along a traffic path. */
export const pathNodes = (trafficPath) => [workload(trafficPath.source), service(trafficPath.service), ...(trafficPath.destination.name ? [workload(trafficPath.destination)] : [])];

export function graphOf(rows, ejected) {
  const [nodes, edges] = [new Map(), new Map()];
  const getOrInsert = (map, it) => map.get(it.id) ?? map.set(it.id, { ...it, rows: [], sent: [], ejected: [], in: [], out: [] }).get(it.id);
  const record = (trafficPath, list, item) => {
    const hops = pathNodes(trafficPath).map((it) => getOrInsert(nodes, it));
    if (list === 'rows') hops[0].sent.push(item);
    hops.slice(1).forEach((to, index) => {
      const from = hops[index];
      const edge = getOrInsert(edges, { id: `${from.id} ${to.id}`, from, to });
      if (list === 'rows' || to === hops.at(-1)) [to, edge].forEach((it) => it[list].push(item));
    });
  };
  rows.forEach((row) => record(row, 'rows', row));
  ejected.forEach((host) => record(host.way, 'ejected', host));
  const sorted = (map) => [...map.keys()].sort().map((id) => map.get(id));
  const graph = { nodes: sorted(nodes), edges: sorted(edges) };
  for (const edge of graph.edges) {
    edge.from.out.push(edge);
    edge.to.in.push(edge);
    edge.total = total(edge.rows);
  }
  for (const node of graph.nodes) node.total = total(node.in.length ? node.rows : node.sent);
  return Object.assign(graph, layOut(graph.nodes, graph.edges));
}

const toneOf = ({ total }) => (total.rate || total.bytesRate ? toneOfFailures(total.failures) : 'idle');
const truncate = (text) => (text.length > MAX_LABEL_LENGTH ? `${text.slice(0, MAX_LABEL_LENGTH - 9)}…${text.slice(-8)}` : text);
const throughput = (total) => (total.tcp ? `${bytes(total.bytesRate)}/s` : rate(total.rate));

function label({ from, rows, ejected, total }) {
  if (!rows.length) return ejected.length ? 'ejected' : '';
  if (from.type !== 'service' || !from.total.rate || total.tcp !== from.total.tcp) return throughput(total);
  const subsets = [...new Set(rows.map((row) => row.subset))].filter(Boolean).join(', ');
  return subsets || from.out.length > 1 ? `${truncate(subsets)} ${percent(total.rate / from.total.rate)}`.trim() : '';
}

function arrow(edge, selected) {
  const sign = Math.sign(edge.to.y - edge.from.y);
  const half = (sign * BOX.height) / 2;
  const points = edge.places.map(({ x, y, id }) => ({ x: x + (id && sign < 0 ? BACK_EDGE_OFFSET : 0), y }));
  const [first, second, last] = [points[0], points[1], points.at(-1)];
  const bends = points.slice(1).map((to, index) => {
    const from = points[index];
    const middle = (from.y + to.y) / 2;
    return `V${from.y + half}C${from.x} ${middle} ${to.x} ${middle - sign * 6} ${to.x} ${to.y - half - sign * 6}`;
  });
  const faded = selected && ![edge.from, edge.to].includes(selected) ? 'faded' : '';
  const text = label(edge);
  const width = text.length * 6.6 + 12;
  return [
    h('g.edge', { key: edge.id, class: `${toneOf(edge)} ${faded}` },
      h('path.way', { d: `M${first.x} ${first.y}${bends.join('')}`, 'stroke-width': 1.2 + Math.min(3, Math.log10(1 + edge.total.rate)) }),
      h('path.tip', { d: `M${last.x} ${last.y - half}l-5 ${-8 * sign}h10z` })),
    text && h('g.label', { class: faded, transform: `translate(${(first.x + second.x) / 2} ${(first.y + second.y) / 2 - 3 * sign})` },
      h('rect', { x: -width / 2, y: -9, width, height: 18, rx: 9 }), h('text', { y: 4 }, text)),
  ];
}

function box(node, selected, nodesByName) {
  const { id, type, name, namespace, total, x, y } = node;
  const { width, height } = BOX;
  const hosts = new Set(node.ejected.map((it) => it.address)).size;
  const showNamespace = namespace && (route.query.ns ? namespace !== route.query.ns : nodesByName.get(name).some((it) => it.namespace !== namespace));
  return h('a.node', { key: id, class: `${type} ${toneOf(node)}`, href: linkHere({ at: node !== selected && id }), 'aria-current': node === selected, transform: `translate(${x} ${y})` },
    h('title', [type, namespace, name].filter(Boolean).join(' ')),
    h('rect', { x: -width / 2, y: -height / 2, width, height, rx: type === 'service' ? height / 2 : 7 }),
    h('text.name', { y: -3 }, truncate(name)),
    h('text', { y: 13 }, throughput(total), total.p95 && ` · ${duration(total.p95)}`, total.failures > 0 && h('tspan', ` · ${percent(total.failures)} errors`)),
    showNamespace && h('text.place', { x: -width / 2 + 4, y: -height / 2 - 4 }, truncate(namespace)),
    type === 'workload' && node.in.length > 0 && total.mutual &&
      h('path.lock', { d: `M${-width / 2 + 7} -13h7v5h-7zm1.5 0v-2a2 2 0 0 1 4 0v2` }, h('title', 'Mutual TLS')),
    hosts > 0 && h('g.ejected', { transform: `translate(${width / 2 - 32} ${-height / 2 - 2})` },
      h('rect', { x: -36, y: -9, width: 72, height: 18, rx: 9 }), h('text', { y: 4 }, `${hosts} ejected`)));
}

export function renderGraph({ nodes, edges, width, height }, selected) {
  const arrows = edges.map((edge) => arrow(edge, selected));
  const nodesByName = Map.groupBy(nodes, (node) => node.name);
  const style = `max-width: ${width}px; max-height: ${height}px; min-width: ${width * MIN_SCALE}px; min-height: ${height * MIN_SCALE}px`;
  return h('svg.graph', { viewBox: `0 0 ${width} ${height}`, style, 'aria-label': 'Traffic graph' },
    h('g', arrows.map(([edgePath]) => edgePath)), h('g', arrows.map(([, text]) => text)), h('g', nodes.map((node) => box(node, selected, nodesByName))));
}
