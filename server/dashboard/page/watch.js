// Watches and polling. A state has a `value`, or an `error` if the server rejected the request. During a transient
// failure it has an `outage` and keeps its last value.

import { buildUrl, fetchBody, apiError, isTransient, lines, send, withTimeout } from './api.js';
import { pause, redraw, redrawSoon, use } from './live.js';

const TABLE = 'application/json;as=Table;v=v1;g=meta.k8s.io';
const PAGE = 1000;
/** Without TLS, all tabs share six HTTP/1.1 connections, so watches are kept short to let others run. */
const WATCH_S = location.protocol === 'https:' ? 20 : 4;
/** A watch that exceeds its timeout by this many seconds is treated as disconnected. */
const OVERDUE_S = 10;
const RETRY_MS = 1000;
/** Retry interval after a rejection. Permissions may be granted, or the object created, later. */
const REJECTED_RETRY_MS = 10_000;

/** Calls `attempt` repeatedly. If `pauseMs` is infinite, stops after the first success or permanent error. */
export async function repeatWithRetry(state, signal, pauseMs, attempt) {
  while (!signal.aborted) {
    let waitMs = pauseMs;
    try {
      await attempt();
      state.error = state.outage = null;
    } catch (error) {
      const transient = isTransient(error);
      Object.assign(state, transient ? { outage: error } : { error, outage: null, value: undefined });
      waitMs = transient || error.code === 429 ? RETRY_MS : Math.max(REJECTED_RETRY_MS, pauseMs);
    }
    redraw();
    if (waitMs === Infinity) return;
    await pause(waitMs);
  }
}

export function poll(path, pauseMs, { key = '', ...options } = {}) {
  return use(`${path} ${key} ${JSON.stringify(options)}`, (state, signal) =>
    repeatWithRetry(state, signal, pauseMs, async () => {
      state.value = await fetchBody(path, { ...options, signal });
    }));
}

export const once = (path, options) => poll(path, Infinity, options);

/** Builds the URL of a dashboard API endpoint. */
export const dashboardApi = (name, parameters) => buildUrl(`/dashboard/api/${name}`, parameters);

function listAndWatch(path, selectors, accept, state, signal) {
  let cache = new Map();
  let version;
  const itemsOf = (body) => {
    if (body.kind !== 'Table') return body.items ?? [body];
    if (body.columnDefinitions?.length) state.columns = body.columnDefinitions;
    const cellsByName = (cells) => Object.fromEntries(state.columns.map(({ name }, index) => [name, cells[index]]));
    return (body.rows ?? []).map(({ object, cells }) => ({ metadata: object.metadata, cells: cellsByName(cells) }));
  };
  const keyOf = ({ metadata }) => `${metadata.namespace}/${metadata.name}`;
  const store = (map, item) => {
    delete item.metadata.managedFields;
    map.set(keyOf(item), item);
  };
  const publish = (draw) => {
    Object.assign(state, { value: [...cache.values()], error: null, outage: null });
    draw();
  };
  const list = async () => {
    const all = new Map();
    let page;
    do {
      page = await fetchBody(buildUrl(path, { ...selectors, limit: PAGE, continue: page?.metadata.continue }), { accept, signal });
      itemsOf(page).forEach((item) => store(all, item));
    } while (page.metadata.continue);
    [cache, version] = [all, page.metadata.resourceVersion];
    publish(redraw);
  };
  const watchChanges = async () => {
    const query = { ...selectors, watch: true, allowWatchBookmarks: true, resourceVersion: version, timeoutSeconds: WATCH_S };
    const response = await send(buildUrl(path, query), { accept, signal: withTimeout((WATCH_S + OVERDUE_S) * 1000, signal) });
    if (state.outage) publish(redraw);
    for await (const batch of lines(response)) {
      for (const { type, object } of batch.filter(Boolean).map((line) => JSON.parse(line))) {
        if (type === 'ERROR') throw apiError(object);
        const [item] = type === 'BOOKMARK' ? [] : itemsOf(object);
        version = (item ?? object).metadata.resourceVersion;
        if (type === 'DELETED') cache.delete(keyOf(item));
        else if (item) store(cache, item);
      }
      publish(redrawSoon);
    }
  };
  repeatWithRetry(state, signal, 100, async () => {
    if (!version) await list();
    await watchChanges().catch(async (error) => {
      if (isTransient(error)) throw error;
      // The resource version has expired, or the user may list but not watch.
      version = null;
      if (error.code !== 410) await pause(REJECTED_RETRY_MS);
    });
  });
}

/** Watches the objects of a collection. */
export const objects = (path, selectors) =>
  use(`objects ${buildUrl(path, selectors)}`, (state, signal) => listAndWatch(path, selectors, undefined, state, signal));

/** Watches a collection as a Table: each row has metadata and the `cells` that kubectl prints under `columns`. */
export const rows = (path, selectors) =>
  use(`rows ${buildUrl(path, selectors)}`, (state, signal) => listAndWatch(path, selectors, TABLE, state, signal));

/** Returns whether the user is authorized for an action, or undefined while the check is pending. */
export function isAuthorized(verb, kind, { namespace, name, subresource } = {}) {
  const resourceAttributes = { verb, group: kind.group, resource: kind.plural, namespace, name, subresource };
  const body = { apiVersion: 'authorization.k8s.io/v1', kind: 'SelfSubjectAccessReview', spec: { resourceAttributes } };
  return once('/apis/authorization.k8s.io/v1/selfsubjectaccessreviews', { method: 'POST', body }).value?.status.allowed;
}
