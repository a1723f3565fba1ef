// View state and render scheduling. A watch, poll or shell is stopped after the first render that does not use it.

/** Minimum interval between renders caused by cluster updates. */
const BATCH_INTERVAL_MS = 150;

const states = new Map();
let usedKeys = new Set();
let render;
let frame = 0;
let batchTimer = 0;

/** Returns the state for `key`. On first use, calls `start(state, signal)` to populate it. */
export function use(key, start) {
  usedKeys.add(key);
  if (!states.has(key)) {
    const entry = { state: {}, controller: new AbortController() };
    states.set(key, entry);
    start?.(entry.state, entry.controller.signal);
  }
  return states.get(key).state;
}

/** Returns the error that makes data on the page stale, if any. */
export const outage = () => [...usedKeys].map((key) => states.get(key).state.outage).find(Boolean);

function drawNow() {
  frame = 0;
  usedKeys = new Set();
  render();
  for (const [key, { controller }] of states) {
    if (usedKeys.has(key)) continue;
    states.delete(key);
    controller.abort();
  }
}

export function redraw() {
  frame ||= requestAnimationFrame(drawNow);
}

export function redrawSoon() {
  batchTimer ||= setTimeout(() => {
    batchTimer = 0;
    redraw();
  }, BATCH_INTERVAL_MS);
}

export function assign(state, changes) {
  Object.assign(state, changes);
  redraw();
}

export function drawBy(draw) {
  render = draw;
  redraw();
}

/** Waits for `ms`, and then until the page is visible, so that background tabs send no requests. */
export async function pause(ms) {
  await new Promise((resolve) => setTimeout(resolve, ms));
  while (document.hidden) await new Promise((resolve) => document.addEventListener('visibilitychange', resolve, { once: true }));
}
