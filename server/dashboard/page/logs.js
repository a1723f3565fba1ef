// Streams a container's log, and resumes from the last line after a disconnect.

import { address, lines, send } from './api.js';
import { h } from './dom.js';
import { pathOf } from './kinds.js';
import { pause, redrawSoon, use } from './live.js';
import { empty, loaded, search, tailing, toggle } from './components.js';
import { chosenContainer } from './pod.js';
import { route } from './route.js';
import { repeatWithRetry } from './watch.js';
import { containsAll } from './format.js';

const MAX_LINES = 3000;
const MAX_LINE_LENGTH = 16_384;
const COLOURS = /\x1b\[[\d;]*[a-zA-Z]/g;

function follow(path, query, state, signal) {
  const last = { time: '', lines: 0 };
  let number = 0;
  const take = (batch, known) => {
    for (const line of batch) {
      const [, time = last.time, rest] = /^(?:(\d{4}-\S+Z) )?(.*)$/s.exec(line);
      // The server resumes at a whole second, so skip lines that were already received.
      if (time < known.time || (time === known.time && known.lines-- > 0)) continue;
      Object.assign(last, { time, lines: time === last.time ? last.lines + 1 : 1 });
      const text = rest.slice(0, MAX_LINE_LENGTH).replace(COLOURS, '');
      state.value.push({ text, shown: h('', { key: number++ }, h('time', `${time.slice(0, 23)}Z `), text, '\n') });
    }
    state.value.splice(0, state.value.length - MAX_LINES);
    redrawSoon();
  };
  repeatWithRetry(state, signal, query.follow ? 1000 : Infinity, async () => {
    if (!state.value) Object.assign(last, { time: '', lines: 0 });
    const known = { ...last };
    const sinceTime = known.time && `${known.time.slice(0, 19)}Z`;
    // A background tab releases its connection for other tabs.
    const leaving = new AbortController();
    const either = AbortSignal.any([signal, leaving.signal]);
    if (query.follow) document.addEventListener('visibilitychange', () => leaving.abort(), { signal: either });
    try {
      const response = await send(address(path, { ...query, sinceTime, timestamps: true, tailLines: MAX_LINES }), { signal: either, accept: '*/*' });
      Object.assign(state, { value: state.value ?? [], outage: null });
      take([], known);
      for await (const batch of lines(response, MAX_LINE_LENGTH)) take(batch, known);
    } catch (error) {
      if (!either.aborted) throw error;
    } finally {
      leaving.abort();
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
  const [container, chooser] = chosenContainer(pod);
  const query = { container: container.name, previous, follow: !previous && !!container.state.running };
  const state = use(address(`log ${uid} ${container.restartCount} ${container.containerID}`, query), (state, signal) =>
    follow(pathOf('pods', namespace, name, 'log'), query, state, signal));
  const fits = containsAll(q);
  return [
    h('.tools', chooser, toggle('times', 'Timestamps'), (previous || container.restartCount > 0) && toggle('previous', 'Previous container'),
      h('.grow'), search('Filter lines'), h('button.button', { onclick: () => save(name, state.value ?? []) }, 'Save')),
    h('.card.fill', loaded(state, (all) => (all.length
      ? h('pre.text', { class: times && 'timed', tabindex: 0, ...tailing(state) }, all.filter((it) => fits(it.text)).map((it) => it.shown))
      : empty('No log output')))),
  ];
}
