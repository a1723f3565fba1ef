// Formatting of numbers and times.

const NONE = '–';
const FACTORS = { n: 1e-9, u: 1e-6, m: 1e-3, k: 1e3, M: 1e6, G: 1e9, T: 1e12, Ki: 2 ** 10, Mi: 2 ** 20, Gi: 2 ** 30, Ti: 2 ** 40 };

export const sum = (items, valueOf) => items.reduce((total, item) => total + valueOf(item), 0);

export const count = (number, singular, plural = `${singular}s`) => `${number.toLocaleString('en')} ${number === 1 ? singular : plural}`;

const formatNumber = (number) => number.toFixed(number < 9.95 ? 1 : 0);

export function age(time) {
  if (!time) return NONE;
  const seconds = Math.max(0, (Date.now() - new Date(time)) / 1000);
  const [size, unit] = [[86400, 'd'], [3600, 'h'], [60, 'm']].find(([size]) => seconds >= 2 * size) ?? [1, 's'];
  return Math.floor(seconds / size) + unit;
}

export function clock(microseconds) {
  const time = new Date(microseconds / 1000);
  return `${time.toTimeString().slice(0, 8)}.${String(time.getMilliseconds()).padStart(3, '0')}`;
}

export const duration = (ms) => (ms === undefined ? NONE : ms < 1000 ? `${formatNumber(ms)} ms` : `${formatNumber(ms / 1000)} s`);

export const rate = (perSecond) => (perSecond < 1000 ? `${formatNumber(perSecond)}/s` : `${formatNumber(perSecond / 1000)}k/s`);

/** Formats a ratio as a percentage. Only exact values are shown as 0% or 100%. */
export function percent(ratio) {
  if (ratio > 0 && ratio < 0.01) return '<1%';
  return ratio > 0.99 && ratio < 1 ? '>99%' : `${Math.round(ratio * 100)}%`;
}

export function bytes(number) {
  const unit = ['Ti', 'Gi', 'Mi', 'Ki'].find((it) => number >= FACTORS[it]);
  return unit ? `${formatNumber(number / FACTORS[unit])} ${unit}B` : `${Math.round(number)} B`;
}

export const cores = (number) => (number < 1 ? `${Math.round(number * 1000)}m` : formatNumber(number));

/** Parses a Kubernetes quantity. */
export const quantity = (text = '0') => parseFloat(text) * (FACTORS[/[a-zA-Z]*$/.exec(text)[0]] ?? 1);

/** Returns a predicate that matches strings containing all of the given words. */
export function containsAll(words = '') {
  const terms = words.toLowerCase().split(/\s+/).filter(Boolean);
  return (text) => terms.every((word) => text.toLowerCase().includes(word));
}
