// Maps the status values that kubectl prints to a health tone.

const GOOD = /^(Running|Ready|Active|Bound|Available)$/;
const DONE = /^(Completed?|Succeeded|Suspended|Released)$/;
const BAD = /Err|BackOff|Fail|NotReady|Unknown|Evicted|OOM|Invalid|Lost|Exceeded|OutOf|ExitCode|Signal|Cannot/;

export const toneOfStatus = (phase) => (BAD.test(phase) ? 'bad' : DONE.test(phase) ? 'idle' : GOOD.test(phase) ? 'good' : 'wait');

export function toneOfRow({ cells: { Status, Ready, Desired } }) {
  const [ready, desired = Desired] = String(Ready).split('/').map(Number);
  const belowDesired = ready < desired;
  if (Status) return belowDesired && toneOfStatus(Status) === 'good' ? 'wait' : toneOfStatus(Status);
  if (desired === undefined) return { True: 'good', False: 'bad' }[Ready] ?? 'idle';
  return belowDesired ? 'wait' : desired ? 'good' : 'idle';
}

export const isUnhealthy = (row) => ['wait', 'bad'].includes(toneOfRow(row));

export function toneOfCondition({ type, status, reason }) {
  if (reason === 'PodCompleted') return 'idle';
  const desired = /Pressure|Unavailable|Fail|Disruption(?!Allowed)|Conflict|Limited/.test(type) ? 'False' : 'True';
  return status === desired ? 'good' : 'wait';
}

/** Returns the tone for an error rate between 0 and 1. */
export const toneOfFailures = (ratio) => (ratio >= 0.05 ? 'bad' : ratio > 0 ? 'wait' : 'good');
