// Keyboard shortcuts.

import { openPalette } from './palette.js';
import { go, link } from './route.js';
import { ENTRIES } from './views.js';

let previousKey;

const focus = (selector) => document.querySelector(selector)?.focus();

function moveFocus(offset) {
  const all = [...document.querySelectorAll('main :is(.row, a.line, .span, .node)')];
  const index = all.findIndex((it) => it.contains(document.activeElement));
  const next = all[index < 0 ? 0 : index + offset];
  next?.focus({ preventScroll: true });
  next?.scrollIntoView({ block: 'nearest' });
}

function actionOf({ key, target, ctrlKey, metaKey, altKey }) {
  if (target.closest('dialog')) return null;
  if (ctrlKey || metaKey || altKey) return key === 'k' && !altKey && openPalette;
  const arrows = { ArrowDown: () => moveFocus(1), ArrowUp: () => moveFocus(-1) };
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

export function handleKeyDown(event) {
  const action = actionOf(event);
  if (!action) return;
  event.preventDefault();
  action();
}
