// Live mesh traffic: a graph with metrics for the selected node, or a table of routes.

import { h } from './dom.js';
import { describeFlags, toneOfOutcome, total, trafficOf } from './metrics.js';
import { graphOf, renderGraph, service, pathNodes } from './graph.js';
import { toneOfFailures } from './health.js';
import { linkTo } from './kinds.js';
import { use } from './live.js';
import { badge, empty, detailList, missingServersNotice, heading, loaded, meter, notice, search, toggle } from './components.js';
import { link, linkHere, route } from './route.js';
import { table } from './table.js';
import { bytes, duration, containsAll, percent, rate } from './format.js';

/** Maximum number of traffic paths in the graph. More would be unreadable. */
const MAX_DRAWN = 120;
/** Number of samples in the rate chart: two minutes. */
const MAX_POINTS = 120;

const routeOf = (row) => (row.tcp ? 'TCP' : row.route || 'no route');

function rateChart(found, totals) {
  const { ns, q, at } = route.query;
  const state = use(`curve ${ns} ${q} ${at}`);
  if (state.found !== found) Object.assign(state, { found, points: [...(state.points ?? [totals]), totals].slice(-MAX_POINTS) });
  const maxRate = Math.max(...state.points.map((it) => it.rate)) * 1.2 || 1;
  const area = (valueOf) => `M-1 2${state.points.map((it, x) => `L${x ? x / (state.points.length - 1) : -1} ${1 - valueOf(it) / maxRate}`).join('')}H2V2`;
  return h('svg.curve', { viewBox: '0 0 1 1', preserveAspectRatio: 'none' }, h('title', 'Requests and failures since this view was opened'),
    h('path', { d: area((it) => it.rate) }), h('path.bad', { d: area((it) => it.rate * it.failures || -maxRate) }));
}

const portion = (name, ratio, tone) => h('.portion', h('span.grow', name), percent(ratio), meter(ratio, tone));

function splits(rows) {
  return [...Map.groupBy(rows, routeOf)].sort().map(([name, all]) => {
    const totalRate = total(all).rate;
    const branches = [...Map.groupBy(all, (row) => row.subset || row.destination.name || 'no workload')].sort();
    return [h('h3', `Route ${name} · ${rate(totalRate)}`), branches.map(([to, branchRows]) => portion(to, totalRate && total(branchRows).rate / totalRate, ''))];
  });
}

function panel(found, node, rows, ejected) {
  const totals = node?.total ?? total(rows);
  const hosts = node ? ejected.filter((it) => pathNodes(it.way).some(({ id }) => id === node.id)) : ejected;
  const button = (text, href) => h('a.button', { href }, text);
  const workloadQuery = { ns: node?.namespace, workload: node?.name };
  return h('aside.card.panel',
    h('h2', h('span.grow', node?.name ?? 'All traffic'), h('span.quiet', node?.namespace)),
    rateChart(found, totals),
    detailList({
      [totals.tcp ? 'Connections' : 'Requests']: rate(totals.rate),
      Failures: badge(toneOfFailures(totals.failures), percent(totals.failures)),
      ...(totals.p50 && { Median: duration(totals.p50), 'p95, p99': `${duration(totals.p95)}, ${duration(totals.p99)}` }),
      Data: `${bytes(totals.bytesRate)}/s`,
    }),
    totals.outcomes.length > 0 && h('h3', 'Responses'),
    totals.outcomes.map(([outcome, ratio]) => portion([outcome, ' ', h('span.quiet', describeFlags(outcome))], ratio, toneOfOutcome(outcome))),
    node?.type === 'service' && splits(node.rows),
    hosts.length > 0 && h('h3', 'Ejected hosts'),
    hosts.map(({ way: trafficPath, address }) => h('.portion', badge('bad', address), h('span.quiet', `${trafficPath.destination.name || trafficPath.service}, ejected by ${trafficPath.source.name}`))),
    h('.tools', node?.type === 'workload'
      ? [button('Requests', link(['requests'], workloadQuery)), button('Traces', link(['traces'], workloadQuery)), button('Pods', link(['pods'], { ns: workloadQuery.ns, q: node.name }))]
      : node?.namespace && button('Service', linkTo('services', node))));
}

function routes(rows) {
  const metricColumn = (name, metric, format) => ({ name, number: (it) => it.total[metric] ?? -1, text: (it) => format(it.total[metric]) });
  const columns = [
    { name: 'From', text: (it) => pathNodes(it)[0].name },
    { name: 'Service', text: (it) => service(it.service).name },
    { name: 'Route', text: (it) => routeOf(it) + (it.subset && ` (${it.subset})`) },
    { name: 'To', text: (it) => it.destination.name },
    metricColumn('Rate', 'rate', rate),
    { ...metricColumn('Failures', 'failures', percent), show: ({ total }) => badge(toneOfFailures(total.failures), percent(total.failures)) },
    ...['p50', 'p95', 'p99'].map((name) => metricColumn(name, name, duration)),
  ];
  const key = (it) => [...pathNodes(it).map(({ id }) => id), it.route, it.subset, it.tcp, it.mutual].join();
  const href = (it) => linkHere({ table: null, at: service(it.service).id });
  return h('.card.fill', table({ name: 'routes', items: rows.map((row) => ({ ...row, total: total([row]) })), columns, key, href, sort: 'From' }));
}

function emptyState({ seconds, rows }) {
  if (!seconds) return empty('Measuring…');
  if (rows.length) return empty(`No matches for “${route.query.q}”`);
  return empty('No mesh traffic', h('p', 'To add a sidecar proxy to new pods, enable injection in their namespace:'),
    h('code', 'kubectl label namespace NAME istio-injection=enabled'));
}

function content({ found }) {
  const matchesQuery = containsAll(route.query.q);
  const matchesFilter = (trafficPath) => matchesQuery(pathNodes(trafficPath).map((it) => it.id).join(' '));
  const [rows, ejected] = [found.rows.filter(matchesFilter), found.ejected.filter((it) => matchesFilter(it.way))];
  if (!found.seconds || (!rows.length && !ejected.length)) return h('.card.fill', emptyState(found));
  if (route.query.table) return routes(rows);
  const graphRows = rows.toSorted((a, b) => b.counts.failed - a.counts.failed || b.rate - a.rate).slice(0, MAX_DRAWN);
  const graph = graphOf(graphRows, ejected.slice(0, MAX_DRAWN));
  const selected = graph.nodes.find((it) => it.id === route.query.at);
  return [
    rows.length > MAX_DRAWN && notice('wait', `Showing the ${MAX_DRAWN} of ${rows.length} paths with the most failures or traffic. Use the filter or the table view to see the rest.`),
    h('.mesh.fill', h('.card.canvas', renderGraph(graph, selected)), panel(found, selected, rows, ejected)),
  ];
}

export function traffic() {
  const state = trafficOf(route.query.ns);
  const { seconds, full } = state.value?.found ?? {};
  return [
    heading('Traffic', h('span.quiet.grow', seconds > 0 && `Last ${seconds} s. Rounded nodes are services. Latency is p95.`), toggle('table', 'Table view'), search('Filter')),
    missingServersNotice(state.value),
    full && notice('wait', 'The data is incomplete because it exceeds the server limit. Select a namespace.'),
    loaded(state, content),
  ];
}
