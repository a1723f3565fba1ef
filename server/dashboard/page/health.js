// Maps the status values that kubectl prints to a health tone.

const GOOD = /^(Running|Ready|Active|Bound|Available)$/;
const DONE = /^(Completed?|Succeeded|Suspended|Released)$/;
const BAD = /Err|BackOff|Fail|NotReady|Unknown|Evicted|OOM|Invalid|Lost|Exceeded|OutOf|ExitCode|Signal|Cannot/;

export const toneOfWord = (word) => (BAD.test(word) ? 'bad' : DONE.test(word) ? 'idle' : GOOD.test(word) ? 'good' : 'wait');

export function toneOfRow({ cells: { Status, Ready, Desired } }) {
  const [ready, wanted = Desired] = String(Ready).split('/').map(Number);
  const lacks = ready < wanted;
  if (Status) return lacks && toneOfWord(Status) === 'good' ? 'wait' : toneOfWord(Status);
  if (wanted === undefined) return { True: 'good', False: 'bad' }[Ready] ?? 'idle';
  return lacks ? 'wait' : wanted ? 'good' : 'idle';
}

export const isUnhealthy = (row) => ['wait', 'bad'].includes(toneOfRow(row));

export function toneOfCondition({ type, status, reason }) {
  if (reason === 'PodCompleted') return 'idle';
  const wanted = /Pressure|Unavailable|Fail|Disruption(?!Allowed)|Conflict|Limited/.test(type) ? 'False' : 'True';
  return status === wanted ? 'good' : 'wait';
}

/** Returns the tone for an error rate between 0 and 1. */
export const toneOfFailures = (share) => (share >= 0.05 ? 'bad' : share > 0 ? 'wait' : 'good');
