// Streams a container's log, and resumes from the last line after a disconnect.

import { buildUrl, lines, send } from './api.js';
import { h } from './dom.js';
import { pathOf } from './kinds.js';
import { pause, redrawSoon, use } from './live.js';
import { empty, loaded, search, tailing, toggle } from './components.js';
import { selectedContainer } from './pod.js';
import { route } from './route.js';
import { repeatWithRetry } from './watch.js';
import { containsAll } from './format.js';

const MAX_LINES = 3000;
const MAX_LINE_LENGTH = 16_384;
const COLOURS = /\x1b\[[\d;]*[a-zA-Z]/g;

function follow(path, query, state, signal) {
  const last = { time: '', lines: 0 };
  let nextKey = 0;
  const appendLines = (batch, resumePoint) => {
    for (const line of batch) {
      const [, time = last.time, rest] = /^(?:(\d{4}-\S+Z) )?(.*)$/s.exec(line);
      // The server resumes at a whole second, so skip lines that were already received.
      if (time < resumePoint.time || (time === resumePoint.time && resumePoint.lines-- > 0)) continue;
      Object.assign(last, { time, lines: time === last.time ? last.lines + 1 : 1 });
      const text = rest.slice(0, MAX_LINE_LENGTH).replace(COLOURS, '');
      state.value.push({ text, shown: h('', { key: nextKey++ }, h('time', `${time.slice(0, 23)}Z `), text, '\n') });
    }
    state.value.splice(0, state.value.length - MAX_LINES);
    redrawSoon();
  };
  repeatWithRetry(state, signal, query.follow ? 1000 : Infinity, async () => {
    if (!state.value) Object.assign(last, { time: '', lines: 0 });
    const resumePoint = { ...last };
    const sinceTime = resumePoint.time && `${resumePoint.time.slice(0, 19)}Z`;
    // A background tab releases its connection for other tabs.
    const controller = new AbortController();
    const streamSignal = AbortSignal.any([signal, controller.signal]);
    if (query.follow) document.addEventListener('visibilitychange', () => controller.abort(), { signal: streamSignal });
    try {
      const response = await send(buildUrl(path, { ...query, sinceTime, timestamps: true, tailLines: MAX_LINES }), { signal: streamSignal, accept: '*/*' });
      Object.assign(state, { value: state.value ?? [], outage: null });
      appendLines([], resumePoint);
      for await (const batch of lines(response, MAX_LINE_LENGTH)) appendLines(batch, resumePoint);
    } catch (error) {
      if (!streamSignal.aborted) throw error;
    } finally {
      controller.abort();
    }
  });
}

function save(name, all) {
  const href = URL.createObjectURL(new Blob(all.map((it) => `${it.text}\n`), { type: 'text/plain' }));
  Object.assign(document.createElement('a'), { href, download: `${name}.log` }).click();
  pause(1000).then(() => URL.revokeObjectURL(href));
}

export function logs(pod) {
  const { namespace, name, uid } = pod.metadata;
  const { previous, times, q } = route.query;
  const [container, containerSelect] = selectedContainer(pod);
  const query = { container: container.name, previous, follow: !previous && !!container.state.running };
  const state = use(buildUrl(`log ${uid} ${container.restartCount} ${container.containerID}`, query), (state, signal) =>
    follow(pathOf('pods', namespace, name, 'log'), query, state, signal));
  const matchesFilter = containsAll(q);
  return [
    h('.tools', containerSelect, toggle('times', 'Timestamps'), (previous || container.restartCount > 0) && toggle('previous', 'Previous container'),
      h('.grow'), search('Filter lines'), h('button.button', { onclick: () => save(name, state.value ?? []) }, 'Save')),
    h('.card.fill', loaded(state, (all) => (all.length
      ? h('pre.text', { class: times && 'timed', tabindex: 0, ...tailing(state) }, all.filter((it) => matchesFilter(it.text)).map((it) => it.shown))
      : empty('No log output')))),
  ];
}
