// Trace search and the waterfall view of a single trace.

import { h } from './dom.js';
import { linkTo } from './kinds.js';
import { assign, use } from './live.js';
import { badge, card, empty, detailList, field, missingServersNotice, heading, loaded, meter, notice, toggle } from './components.js';
import { responseBadge, describeCall, reporterOf } from './requests.js';
import { link, linkHere, route } from './route.js';
import { table } from './table.js';
import { poll, dashboardApi } from './watch.js';
import { clock, count, duration } from './format.js';

const SAMPLING = `apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: traces, namespace: istio-system}
spec: {tracing: [{randomSamplingPercentage: 10}]}`;

/** Builds a trace with its spans in depth-first order, each with its `depth`. */
function traceOf(spans) {
  const ids = new Set(spans.map((it) => it.span));
  const children = Map.groupBy(spans, (it) => it.parent);
  const visited = new Map();
  const visit = (span, depth) => {
    if (visited.has(span)) return;
    visited.set(span, { ...span, depth });
    children.get(span.span)?.forEach((child) => visit(child, depth + 1));
  };
  [...spans.filter((it) => !ids.has(it.parent)), ...spans].forEach((span) => visit(span, 0));
  const start = Math.min(...spans.map((it) => it.start_unix_us));
  const length = Math.max(...spans.map((it) => it.start_unix_us + it.duration_us)) - start || 1;
  const ordered = [...visited.values()];
  return { id: spans[0].trace, spans: ordered, root: ordered[0], start, length, failed: spans.some((it) => it.failed) };
}

const titleOf = ({ method, authority, path }) => `${method} ${authority}${path}`;

function traceTable(spans) {
  if (!spans.length) return empty('No traces', h('p', 'Enable tracing with a Telemetry object:'), h('code', SAMPLING));
  const items = [...Map.groupBy(spans, (it) => it.trace).values()].map(traceOf);
  const longest = Math.max(...items.map((it) => it.length));
  const href = (it) => link(['traces', it.id]);
  const durationText = (it) => duration(it.length / 1000);
  const columns = [
    { name: 'Time', text: (it) => clock(it.start), number: (it) => it.start },
    { name: 'Request', text: (it) => titleOf(it.root), show: (it) => h('a', { href: href(it) }, titleOf(it.root)) },
    { name: 'Workloads', wide: true, text: (it) => [...new Set(it.spans.map((span) => reporterOf(span).name))].join(' → ') },
    { name: 'Response', text: (it) => it.root.outcome, show: (it) => (it.failed && !it.root.failed ? badge('wait', it.root.outcome) : responseBadge(it.root)) },
    { name: 'Duration', text: durationText, number: (it) => it.length, show: (it) => h('span.gauge', durationText(it), meter(it.length / longest, '')) },
  ];
  return table({ name: 'traces', items, columns, href, sort: '-Time', key: (it) => it.id });
}

function traceSearch() {
  const { ns, workload, path, failed, least_ms } = route.query;
  const url = dashboardApi('traces', { namespace: ns, workload, path, failed, least_ms });
  // Keep the first results until the user refreshes, because moving rows are hard to click.
  const cache = use(`kept ${url}`);
  if (!cache.state?.value?.found.length) cache.state = poll(url, 2000, { key: cache.round });
  return [
    heading('Traces', h('.grow'), toggle('failed', 'With failures'), field('workload', 'Workload'), field('path', 'Path prefix'),
      field('least_ms', 'Min. duration (ms)', { type: 'number', min: 0 }),
      h('button.button', { onclick: () => assign(cache, { state: null, round: Date.now() }) }, 'Refresh')),
    missingServersNotice(cache.state.value),
    h('.card.fill', loaded(cache.state, (response) => traceTable(response.found))),
  ];
}

function waterfall({ spans, start, length }) {
  const selected = spans.find((it) => it.span === route.query.span) ?? spans.findLast((it) => it.failed) ?? spans[0];
  const bar = (span) =>
    h('a.span', { href: linkHere({ span: span.span }), 'aria-current': span === selected },
      h('span', { style: `padding-left: ${Math.min(span.depth, 12) * 14}px` }, reporterOf(span).name, h('span.quiet', span.inbound ? ' responds' : ` calls ${span.authority}`)),
      h('span.track', h('span', {
        class: span.failed ? 'bad' : span.inbound && 'good',
        style: `margin-left: ${((span.start_unix_us - start) / length) * 100}%; width: ${(span.duration_us / length) * 100}%`,
      })),
      h('span.quiet', duration(span.duration_us / 1000)), h('span', responseBadge(span)));
  return [
    spans.some((it) => !it.depth && it.parent) && notice('idle', 'Some spans are missing. They were created by an application, belong to a namespace that you cannot access, or have been evicted.'),
    card(`${count(spans.length, 'span')} in ${duration(length / 1000)}`, spans.map(bar)),
    card(titleOf(selected), detailList({
      Pod: h('a', { href: linkTo('pods', { ...reporterOf(selected), name: selected.pod }, { tab: 'logs' }) }, selected.pod),
      [selected.inbound ? 'From' : 'To']: `${(selected.inbound ? selected.source : selected.destination).name} ${selected.address}${selected.mutual ? ' (mTLS)' : ''}`,
      Route: selected.route + (selected.subset && ` (${selected.subset})`),
      Started: clock(selected.start_unix_us),
      Response: [responseBadge(selected), ' ', describeCall(selected)],
    })),
  ];
}

export function traces(id) {
  if (!id) return traceSearch();
  const state = poll(dashboardApi('trace', { id }), 3000);
  // Keep the trace on the page after the server evicts it.
  const cache = use(`trace ${id}`);
  if (state.value?.found.length > (cache.trace?.spans.length ?? 0)) cache.trace = traceOf(state.value.found);
  return [
    h('.crumbs', h('a', { href: link(['traces']) }, 'Traces'), ` / ${id}`),
    heading(cache.trace ? titleOf(cache.trace.root) : 'Trace'),
    missingServersNotice(state.value),
    loaded(state, () => (cache.trace ? waterfall(cache.trace) : empty('No spans found for this trace', h('p', 'Servers keep only recent spans, and show only those from namespaces whose logs you can read.')))),
  ];
}
