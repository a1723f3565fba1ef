// Keyboard shortcuts.

import { openPalette } from './palette.js';
import { go, link } from './route.js';
import { ENTRIES } from './views.js';

let previousKey;

const focus = (selector) => document.querySelector(selector)?.focus();

function step(by) {
  const all = [...document.querySelectorAll('main :is(.row, a.line, .span, .node)')];
  const at = all.findIndex((it) => it.contains(document.activeElement));
  const next = all[at < 0 ? 0 : at + by];
  next?.focus({ preventScroll: true });
  next?.scrollIntoView({ block: 'nearest' });
}

function actionOf({ key, target, ctrlKey, metaKey, altKey }) {
  if (target.closest('dialog')) return null;
  if (ctrlKey || metaKey || altKey) return key === 'k' && !altKey && openPalette;
  const arrows = { ArrowDown: () => step(1), ArrowUp: () => step(-1) };
  if (target.matches('[type=search]')) return { ...arrows, Escape: () => target.blur() }[key];
  if (target.matches('input:not([type=checkbox]), select, textarea')) return null;
  const entry = previousKey === 'g' && ENTRIES.find((it) => it.key === key);
  previousKey = key;
  if (entry) return () => go(link([entry.ids[0]]));
  return {
    ...(target.closest('.row') && arrows),
    j: arrows.ArrowDown,
    k: arrows.ArrowUp,
    n: () => focus('[aria-label=Namespace]'),
    '/': () => focus('main [type=search]'),
    '?': openPalette,
  }[key];
}

export function pressed(event) {
  const action = actionOf(event);
  if (!action) return;
  event.preventDefault();
  action();
}
