// Entry point. Views are functions from the URL (route.js) and watched data (watch.js) to elements (dom.js).

import { session } from './api.js';
import { draw } from './dom.js';
import { frame } from './frame.js';
import { handleKeyDown } from './keys.js';
import { drawBy, redraw } from './live.js';
import { readRoute } from './route.js';
import { submitToken, signIn } from './signin.js';

/** Render interval that keeps ages current when nothing else changes. */
const TICK_MS = 1000;

function onNavigate() {
  const [, token] = /^#token=(.*)/.exec(location.hash) ?? [];
  if (token) history.replaceState(null, '', '#/');
  // Accept a token only in the local link printed by `trireme dashboard`. A link to a server could otherwise sign
  // the user in to another account without their knowledge.
  if (token && location.protocol === 'http:') submitToken(token);
  readRoute();
}

addEventListener('hashchange', onNavigate);
addEventListener('keydown', handleKeyDown);
addEventListener('resize', redraw);
setInterval(redraw, TICK_MS);
onNavigate();
drawBy(() => {
  document.documentElement.style.colorScheme = localStorage.getItem('theme') ?? '';
  draw(document.getElementById('page'), session.user ? frame() : signIn());
});
