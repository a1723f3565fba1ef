// Formatting of numbers and times.

const NONE = '–';
const FACTORS = { n: 1e-9, u: 1e-6, m: 1e-3, k: 1e3, M: 1e6, G: 1e9, T: 1e12, Ki: 2 ** 10, Mi: 2 ** 20, Gi: 2 ** 30, Ti: 2 ** 40 };

export const sum = (items, of) => items.reduce((total, item) => total + of(item), 0);

export const count = (number, one, many = `${one}s`) => `${number.toLocaleString('en')} ${number === 1 ? one : many}`;

const short = (number) => number.toFixed(number < 9.95 ? 1 : 0);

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

export const duration = (ms) => (ms === undefined ? NONE : ms < 1000 ? `${short(ms)} ms` : `${short(ms / 1000)} s`);

export const rate = (each) => (each < 1000 ? `${short(each)}/s` : `${short(each / 1000)}k/s`);

/** Formats a ratio as a percentage. Only exact values are shown as 0% or 100%. */
export function percent(share) {
  if (share > 0 && share < 0.01) return '<1%';
  return share > 0.99 && share < 1 ? '>99%' : `${Math.round(share * 100)}%`;
}

export function bytes(number) {
  const unit = ['Ti', 'Gi', 'Mi', 'Ki'].find((it) => number >= FACTORS[it]);
  return unit ? `${short(number / FACTORS[unit])} ${unit}B` : `${Math.round(number)} B`;
}

export const cores = (number) => (number < 1 ? `${Math.round(number * 1000)}m` : short(number));

/** Parses a Kubernetes quantity. */
export const quantity = (text = '0') => parseFloat(text) * (FACTORS[/[a-zA-Z]*$/.exec(text)[0]] ?? 1);

/** Returns a predicate that matches strings containing all of the given words. */
export function containsAll(words = '') {
  const wanted = words.toLowerCase().split(/\s+/).filter(Boolean);
  return (text) => wanted.every((word) => text.toLowerCase().includes(word));
}
