// Sign-in. Identifies the user by client certificate or token, and prompts for a token if neither is present.

import { session, setToken } from './api.js';
import { h } from './dom.js';
import { assign } from './live.js';
import { notice } from './components.js';
import { once } from './watch.js';

const REVIEW = { apiVersion: 'authentication.k8s.io/v1', kind: 'SelfSubjectReview' };

export function submitToken(token) {
  if (/^[!-~]+$/.test(token)) setToken(token);
  else assign(session, { rejection: 'Invalid token: it must contain only ASCII characters and no spaces.' });
}

function onsubmit(event) {
  event.preventDefault();
  submitToken(event.target.elements.token.value.trim().replace(/^Bearer /i, ''));
}

export function signIn() {
  const { value, error, outage } = once('/apis/authentication.k8s.io/v1/selfsubjectreviews', { method: 'POST', body: REVIEW, key: session.token });
  if (value) assign(session, { user: value.status.userInfo });
  if (!error && !outage) return h('.empty.loading', 'Signing in…');
  const rejection = outage ? 'The server is not responding. Retrying…' : error.code === 401 ? session.rejection : error.message;
  document.title = 'Sign in · Trireme';
  return h('form.card.signin', { onsubmit },
    h('.brand', h('img', { src: 'ship.svg', alt: '' }), 'Trireme'),
    rejection && notice('bad', rejection),
    location.protocol === 'http:' ? h('p', 'Open the link printed by ', h('code', 'trireme dashboard'), '.') : [
      h('input', { name: 'token', type: 'password', placeholder: 'Token', 'aria-label': 'Token', required: true, autocomplete: 'off', drawn: (it, isNew) => isNew && it.focus() }),
      h('button.button.main', 'Sign in'),
      h('p.quiet', 'Create a token with ', h('code', 'kubectl create token ACCOUNT'), '. To sign in automatically, install a client certificate in your browser or run ', h('code', 'trireme dashboard'), '.'),
    ]);
}
