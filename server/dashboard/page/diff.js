// Line diff of two texts.

const CONTEXT_LINES = 3;
/** Maximum size of the comparison table. A larger changed region is shown as removed and added in full. */
const MAX_CELLS = 4_000_000;

const marked = (mark, lines) => lines.map((line) => [mark, line]);

/** Aligns two lists of lines along their longest common subsequence. */
function align(old, now) {
  if (old.length * now.length > MAX_CELLS) return [...marked('-', old), ...marked('+', now)];
  const common = Array.from({ length: old.length + 1 }, () => new Uint16Array(now.length + 1));
  for (let i = old.length - 1; i >= 0; i--) {
    for (let j = now.length - 1; j >= 0; j--) {
      common[i][j] = old[i] === now[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  const lines = [];
  let [i, j] = [0, 0];
  while (i < old.length && j < now.length) {
    if (old[i] === now[j]) {
      lines.push([' ', old[i++]]);
      j++;
    } else lines.push(common[i + 1][j] >= common[i][j + 1] ? ['-', old[i++]] : ['+', now[j++]]);
  }
  return [...lines, ...marked('-', old.slice(i)), ...marked('+', now.slice(j))];
}

/** Returns `[mark, line]` for the changed lines and their context. The mark is `+`, `-`, a space, or `⋯` for a gap. */
export function diff(before, after) {
  const [old, now] = [before.split('\n'), after.split('\n')];
  const shortest = Math.min(old.length, now.length);
  let [head, tail] = [0, 0];
  while (head < shortest && old[head] === now[head]) head++;
  while (head + tail < shortest && old.at(-1 - tail) === now.at(-1 - tail)) tail++;
  const middle = (lines) => lines.slice(head, lines.length - tail);
  const all = [...marked(' ', old.slice(0, head)), ...align(middle(old), middle(now)), ...marked(' ', old.slice(old.length - tail))];
  const isShown = all.map((_, at) => all.slice(Math.max(0, at - CONTEXT_LINES), at + CONTEXT_LINES + 1).some(([mark]) => mark !== ' '));
  return all.flatMap((line, at) => (isShown[at] ? [line] : isShown[at - 1] ? [['⋯', '']] : []));
}
