// Object actions: scale, restart, cordon and delete. Each is shown only to authorized users, requires confirmation,
// and has the UID of the displayed object as a precondition.

import { fetchBody } from './api.js';
import { h } from './dom.js';
import { pathOf } from './kinds.js';
import { assign, use } from './live.js';
import { dialog, notice } from './components.js';
import { isAuthorized } from './watch.js';

function availableActions({ metadata: { uid }, spec }, kind) {
  const patch = (spec) => ({ metadata: { uid }, spec });
  const restarted = () => ({ metadata: { annotations: { 'kubectl.kubernetes.io/restartedAt': new Date().toISOString() } } });
  return [
    kind.scales && { title: 'Scale', verb: 'patch', subresource: 'scale', body: (replicas) => patch({ replicas }) },
    /^(deployments|statefulsets|daemonsets)\.apps$/.test(kind.id) && {
      title: 'Restart', verb: 'patch', effect: 'All pods will be replaced, as in a rollout.', body: () => patch({ template: restarted() }),
    },
    kind.id === 'nodes' && {
      title: spec.unschedulable ? 'Uncordon' : 'Cordon', verb: 'patch',
      effect: spec.unschedulable ? 'New pods can be scheduled on this node again.' : 'Existing pods keep running, but no new pods will be scheduled on this node.',
      body: () => patch({ unschedulable: !spec.unschedulable }),
    },
    kind.id === 'pods' && { title: 'Delete', verb: 'delete', effect: 'The pod’s containers will be terminated.', body: () => ({ preconditions: { uid } }) },
  ].filter(Boolean);
}

function confirmation(state, { namespace, name }, kind) {
  const { title, verb, subresource, effect, body } = state.action;
  const close = () => assign(state, { action: null });
  const onsubmit = (event) => {
    event.preventDefault();
    const path = pathOf(kind.id, namespace, name, ...(subresource ? [subresource] : []));
    fetchBody(path, { method: verb.toUpperCase(), body: body(Number(state.replicas)) }).then(close, (rejection) => assign(state, { rejection }));
  };
  return dialog(title, close, h('form', { onsubmit },
    h('h2', `${title} ${name}?`),
    effect ? h('p', effect) : h('label', 'Replicas ', h('input', {
      type: 'number', min: 0, required: true, value: state.replicas, oninput: ({ target }) => (state.replicas = target.value),
    })),
    state.rejection && notice('bad', state.rejection.message),
    h('.tools', h('.grow'), h('button.button', { type: 'button', onclick: close }, 'Cancel'), h('button.button.main', title))));
}

export function actions(object, kind) {
  const { namespace, name, uid } = object.metadata;
  const state = use(`actions ${uid}`);
  const allowed = availableActions(object, kind).filter(({ verb, subresource }) => isAuthorized(verb, kind, { namespace, name, subresource }));
  const begin = (action) => assign(state, { action, rejection: null, replicas: String(object.spec.replicas ?? '') });
  return [allowed.map((it) => h('button.button', { onclick: () => begin(it) }, it.title)), state.action && confirmation(state, object.metadata, kind)];
}
