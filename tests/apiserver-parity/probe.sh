#!/bin/sh
# The command of every container in containers.py. Prints what the container sees as lines of NAME=VALUE, followed by
# "end STEP", whenever both volumes show a new step. With the first argument `once`, exits after the first report.
# It uses built-in commands where possible, because the containers have small CPU limits.

print_file() {
  content=
  while IFS= read -r line; do
    content="$content$line\\n"
  done < "$1"
  printf 'file %s=%s\n' "$1" "$content$line"
}

report() {
  echo begin
  printf 'arguments=%s\n' "$*"
  tr '\0' '\n' < /proc/$$/environ | sed 's/^/env /'
  for file in /downward/* /projected/* /proc/self/oom_score_adj /sys/fs/cgroup/cpu.max /sys/fs/cgroup/memory.max \
    /sys/fs/cgroup/cpu/cpu.shares /sys/fs/cgroup/cpu/cpu.cfs_quota_us /sys/fs/cgroup/memory/memory.limit_in_bytes; do
    [ -f "$file" ] && print_file "$file"
  done
  stat -L -c 'mode %n=%a %u:%g' /downward/* /projected/*
  echo "end $step"
}

trap exit TERM
while true; do
  read -r step < /downward/step
  read -r projected_step < /projected/step
  if [ "$step" = "$projected_step" ] && [ "$step" != "$reported_step" ]; then
    report "$@"
    reported_step=$step
    [ "$1" = once ] && exit 0
  fi
  sleep 1
done
