// API client that authenticates as the user. The token is kept in the tab's session storage, never in a cookie.

import { assign } from './live.js';

export const REQUEST_TIMEOUT_MS = 20_000;

export const session = { token: sessionStorage.getItem('token'), user: null, rejection: null };

export function setToken(token) {
  if (token) sessionStorage.setItem('token', token);
  else sessionStorage.removeItem('token');
  assign(session, { token, user: null, rejection: null });
}

/** Builds a URL from a path and the query parameters that have a value. */
export function buildUrl(path, parameters = {}) {
  const pairs = Object.entries(parameters).flatMap(([name, values]) => [values].flat().filter(Boolean).map((it) => [name, it]));
  return pairs.length ? `${path}?${new URLSearchParams(pairs)}` : path;
}

export const apiError = ({ code, message }) => Object.assign(new Error(message), { code });

/** Returns true if the error is transient, so that a retry may succeed. */
export const isTransient = (error) => !(error.code >= 400 && error.code < 500);

export const withTimeout = (ms, signal) => AbortSignal.any([AbortSignal.timeout(ms), signal].filter(Boolean));

export async function send(path, { method, body, accept = 'application/json', signal } = {}) {
  const { token } = session;
  const headers = { accept };
  if (token) headers.authorization = `Bearer ${token}`;
  // A string body is YAML.
  const isYaml = typeof body === 'string';
  if (isYaml) headers['content-type'] = 'application/yaml';
  else if (body) headers['content-type'] = method === 'PATCH' ? 'application/merge-patch+json' : 'application/json';
  const response = await fetch(path, { method, headers, signal, cache: 'no-store', body: isYaml ? body : body && JSON.stringify(body) });
  if (response.ok) return response;
  if (response.status === 401 && token === session.token && (token || session.user)) {
    const rejection = session.user ? 'Your session has expired.' : 'The token is invalid or has expired.';
    setToken(null);
    session.rejection = rejection;
  }
  const status = await response.json().catch(() => ({}));
  throw apiError({ code: response.status, message: status.message ?? `The server returned HTTP ${response.status}.` });
}

export async function fetchBody(path, options = {}) {
  const response = await send(path, { ...options, signal: withTimeout(REQUEST_TIMEOUT_MS, options.signal) });
  return options.accept === 'application/yaml' ? response.text() : response.json();
}

/** Yields the lines of a response in batches as they arrive. Lines longer than `maxLength` are split. */
export async function* lines(response, maxLength = Infinity) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = '';
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const batch = (partial + chunk.value).split('\n');
    partial = batch.at(-1).length > maxLength ? '' : batch.pop();
    yield batch;
  }
  if (partial) yield [partial];
}

export function socket(path, protocol) {
  const encoded = session.token && btoa(session.token).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
  const protocols = encoded ? [protocol, `base64url.bearer.authorization.k8s.io.${encoded}`] : [protocol];
  const webSocket = new WebSocket(location.origin.replace('http', 'ws') + path, protocols);
  webSocket.binaryType = 'arraybuffer';
  return webSocket;
}
