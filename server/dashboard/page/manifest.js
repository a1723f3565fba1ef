// An object's YAML, and its editor. A change is first sent as a server-side dry run, whose result is shown as a diff.

import { buildUrl, fetchBody, send, withTimeout, REQUEST_TIMEOUT_MS } from './api.js';
import { empty, loaded, notice } from './components.js';
import { diff } from './diff.js';
import { h } from './dom.js';
import { pathOf } from './kinds.js';
import { assign, use } from './live.js';
import { isAuthorized, once } from './watch.js';

const accept = 'application/yaml';
const VERSION = /^ {2}resourceVersion: .*\n/m;

/** Changes only the top-level `metadata`, because a ConfigMap's data can have the same keys at the same indentation. */
const inMetadata = (yaml, pattern, replacement) => yaml.replace(/^metadata:\n(( .*)?\n)*/m, (it) => it.replace(pattern, replacement));
const withoutManagedFields = (yaml) => inMetadata(yaml, /^ {2}managedFields:\n( {2}[- ] .*\n)*/m, '');
const comparable = (yaml) => inMetadata(withoutManagedFields(yaml), VERSION, '').replace(/^status:\n(( .*)?\n)*/m, '');

/** Replaces the object with the draft. Fails with a conflict if anything but the status changed since editing began. */
async function replace(path, { original, draft }, dryRun) {
  const current = await fetchBody(path, { accept });
  const [version] = VERSION.exec(current.slice(current.search(/^metadata:/m)));
  const body = comparable(current) === comparable(original) ? inMetadata(draft, VERSION, version) : draft;
  const url = buildUrl(path, { dryRun, fieldManager: 'trireme-dashboard', fieldValidation: 'Strict' });
  const response = await send(url, { method: 'PUT', body, accept, signal: withTimeout(REQUEST_TIMEOUT_MS) });
  const lines = diff(withoutManagedFields(current), withoutManagedFields(await response.text()));
  return { lines, warning: response.headers.get('warning')?.replaceAll('299 - ', '') };
}

function editor(state, path) {
  const { review, isBusy } = state;
  const submit = (dryRun, changes) => () => {
    assign(state, { isBusy: true, rejection: null });
    replace(path, state, dryRun).then(changes, (rejection) => ({ rejection, review: null })).then((it) => assign(state, { ...it, isBusy: false }));
  };
  const button = (name, text, onclick) => h(name, { onclick, disabled: isBusy }, text);
  const changeLine = ([mark, text]) => h('', { class: { '+': 'change good', '-': 'change bad' }[mark] }, `${mark} ${text}\n`);
  const changes = () => (review.lines.length ? h('pre.text', { tabindex: 0 }, review.lines.map(changeLine)) : empty('No changes'));
  return [
    h('.tools',
      h('span.quiet.grow', review && 'The server accepted this change in a dry run. Nothing is saved yet.'),
      button('button.button', review ? 'Back' : 'Discard', () => assign(state, review ? { review: null } : { original: null })),
      review
        ? button('button.button.main', 'Save', submit(null, () => ({ original: null })))
        : button('button.button.main', 'Review changes', submit('All', (result) => ({ review: result })))),
    state.rejection && notice('bad', state.rejection.message),
    review?.warning && notice('wait', review.warning),
    h('.card.fill', review ? changes() : h('textarea.text', {
      'aria-label': 'YAML', spellcheck: 'false', readonly: isBusy, value: state.draft, oninput: ({ target }) => (state.draft = target.value),
    })),
  ];
}

function highlighted(text) {
  const [, indent, key, rest] = /^([\s-]*)([\w./-]+:(?= |$))?(.*)$/s.exec(text);
  return h('', indent, h('span.key', key), rest, '\n');
}

export function manifest({ metadata: { namespace, name, resourceVersion } }, kind) {
  const path = pathOf(kind.id, namespace, name);
  const state = use(`manifest ${path}`);
  if (state.original) return editor(state, path);
  const latest = once(path, { accept, key: resourceVersion });
  if (latest.value && latest.value !== state.text) {
    const lines = withoutManagedFields(latest.value).split('\n');
    Object.assign(state, { text: latest.value, value: h('pre.text', { tabindex: 0 }, lines.map(highlighted)) });
  }
  const onclick = () => assign(state, { original: state.text, draft: withoutManagedFields(state.text), review: null, rejection: null });
  return [
    isAuthorized('update', kind, { namespace, name }) && state.text && h('.tools', h('.grow'), h('button.button', { onclick }, 'Edit')),
    h('.card.fill', loaded(state.value ? state : latest, (text) => text)),
  ];
}
