// Virtualized table: only the visible rows are rendered.

import { h } from './dom.js';
import { assign, use } from './live.js';
import { empty } from './components.js';
import { go, updateQuery, route } from './route.js';
import { containsAll } from './format.js';

/** Must match the row height in the style sheet. */
const ROW_PX = 34;
const SPARE_ROWS = 8;
const MAX_COLUMN_CHARS = 52;
/** Rows that wrap have no fixed height, so all of them must be rendered. A longer table cuts its cells instead. */
export const MAX_WRAPPED_ROWS = 200;
/** One long name must not take the room of a `wide` column. */
const MAX_CHARS_BESIDE_WIDE = 32;
const { compare } = new Intl.Collator('en', { numeric: true });

function filterAndSort(items, columns, filter, sort) {
  const matchesFilter = containsAll(filter);
  const labels = (item) => Object.entries(item.metadata?.labels ?? {}).map((pair) => pair.join('='));
  const filtered = items.filter((item) => !filter || matchesFilter([...columns.map((it) => it.text(item)), ...labels(item)].join(' ')));
  const column = columns.find((it) => it.name === sort.replace(/^-/, '')) ?? columns[0];
  const order = column.number ? (a, b) => column.number(a) - column.number(b) : (a, b) => compare(column.text(a), column.text(b));
  filtered.sort(sort.startsWith('-') ? (a, b) => order(b, a) : order);
  const maxChars = columns.some(({ wide }) => wide) ? MAX_CHARS_BESIDE_WIDE : MAX_COLUMN_CHARS;
  const widths = columns.map(({ name, text, show, wide }) => {
    if (wide) return 'minmax(22ch, 100fr)';
    const maxLength = items.reduce((max, item) => Math.max(max, String(text(item) ?? '').length), name.length + 1);
    return `minmax(${Math.min(maxLength, maxChars) * 0.84 + (show ? 5.5 : 4)}ch, 1fr)`;
  });
  return { kept: filtered, widths: widths.join(' ') };
}

/**
 * Renders a table. Each column has `name` and `text(item)`, and optionally `number(item)` for sorting, `show(item)`
 * for custom rendering, and `wide`. With `wraps`, long cells continue on further lines.
 */
export function table({ name, items, columns, key, href, filter, sort: defaultSort = '', stamp, wraps, none = `No ${name} found` }) {
  const state = use(`table ${name}`);
  const parameter = `sort-${name}`;
  const sort = route.query[parameter] ?? defaultSort;
  const inputs = [items, filter, sort, columns.length, stamp];
  if (!inputs.every((it, index) => it === state.inputs?.[index])) Object.assign(state, { inputs }, filterAndSort(items, columns, filter, sort));
  const { kept: filtered, widths, top = 0 } = state;
  if (!filtered.length) return empty(items.length ? `No matches for “${filter}”` : none);
  const isWrapped = wraps && filtered.length <= MAX_WRAPPED_ROWS;
  const maxRows = isWrapped ? MAX_WRAPPED_ROWS : Math.ceil(innerHeight / ROW_PX) + 2 * SPARE_ROWS;
  const first = Math.max(0, Math.min(Math.floor(top / ROW_PX) - SPARE_ROWS, filtered.length - maxRows));
  const head = ({ name }) =>
    h('', { role: 'columnheader', 'aria-sort': { [name]: 'ascending', [`-${name}`]: 'descending' }[sort] },
      h('button', { onclick: () => updateQuery({ [parameter]: sort === name ? `-${name}` : name }) }, name));
  const row = (item, index) => {
    const target = href?.(item);
    const open = (event) => void (target && !event.target.closest('a') && go(target));
    return h('.row', {
      key: key(item), role: 'row', tabindex: -1, class: target && 'leads', 'aria-rowindex': first + index + 2,
      onclick: (event) => void (getSelection().isCollapsed && open(event)),
      onkeydown: (event) => void (event.key === 'Enter' && open(event)),
    }, columns.map(({ text, show = text }) => h('', { role: 'cell', title: text(item) }, show(item))));
  };
  const syncScroll = (element) => void (element.scrollTop !== top && assign(state, { top: element.scrollTop }));
  return h('.table', {
    role: 'table', class: isWrapped && 'wrapped', 'aria-label': name, 'aria-rowcount': filtered.length + 1, style: `--columns: ${widths}`,
    onscroll: ({ target }) => syncScroll(target), drawn: syncScroll,
  },
  h('.head', { role: 'row' }, columns.map(head)),
  h('.rows', { role: 'rowgroup', style: `min-height: ${filtered.length * ROW_PX}px; padding-top: ${first * ROW_PX}px` }, filtered.slice(first, first + maxRows).map(row)));
}
