#!/usr/bin/env bash
# Runs a command in namespaces in which a kubelet and containerd cannot affect the host: the network has only a loopback
# interface, the root file system, /sys and /proc/sys are read-only, and the root cgroup is a new child cgroup.
# When the command exits or the script is interrupted, all processes, mounts and cgroups are removed.
# Usage: isolate.sh WRITABLE_DIRECTORY COMMAND...
set -euo pipefail
# Killed processes leave their cgroups asynchronously. Attempts are 0.1 seconds apart.
MAX_REMOVE_ATTEMPTS=300
# The cgroup competes for CPU like this many processes. With the default of one, a whole node starves on a busy machine.
CPU_WEIGHT_PROCESSES=8

# Prints the mount point, type and options of each cgroup hierarchy that a kubelet uses.
hierarchies() {
  cut -d' ' -f2-4 /proc/self/mounts | grep -E '^/sys/fs/cgroup( cgroup2|/[^/ ]+ cgroup) ' | sort -u
}

# Creates a cgroup in each hierarchy. On cgroup v1, it is a child of the caller's cgroup, whose limits therefore apply.
create_cgroups() {
  local name target type parent
  name=kubelet-parity-$(< /proc/sys/kernel/random/uuid)
  while read -r target type _; do
    parent=$target
    if [ "$type" = cgroup ]; then
      parent+=$(sed -nE "s/^[0-9]+:(name=)?${target##*/}://p" /proc/self/cgroup)
    fi
    cgroups+=("$parent/$name")
    mkdir "$parent/$name"
    if [ "$type" = cgroup ] && [ -e "$parent/cpuset.cpus" ]; then
      cp "$parent"/cpuset.{cpus,mems} "$parent/$name"
    fi
    if [ -e "$parent/$name/cpu.shares" ]; then
      echo $((CPU_WEIGHT_PROCESSES * 1024)) > "$parent/$name/cpu.shares"
    fi
  done <<< "$HIERARCHIES"
}

remove_cgroup() {
  for _ in $(seq "$MAX_REMOVE_ATTEMPTS"); do
    [ -d "$1" ] || return 0
    # runc freezes a container while it updates it, and a frozen process does not exit on cgroup v1.
    find "${cgroups[@]}" -name freezer.state -exec tee {} + <<< THAWED &> /dev/null || true
    find "$1" -depth -type d -delete 2> /dev/null || sleep 0.1
  done
  echo "isolate.sh: failed to remove the cgroup $1, which still has processes" >&2
  return 1
}

clean_up() {
  local status=$? cgroup
  trap '' INT TERM HUP
  jobs -pr | xargs --no-run-if-empty kill -KILL || true
  for cgroup in "${cgroups[@]}"; do
    remove_cgroup "$cgroup" || status=1
  done
  exit "$status"
}

enter_namespaces() {
  local cgroup
  for cgroup in "${cgroups[@]}"; do
    echo "$BASHPID" > "$cgroup/cgroup.procs"
  done
  exec setpriv --pdeathsig KILL \
    unshare --mount --propagation private --pid --net --uts --ipc --cgroup --kill-child --mount-proc "$0" --inside "$@"
}

# Mounts a /sys that shows only the interfaces and cgroups of the new namespaces.
mount_sys() {
  local target type options
  mount -t sysfs -o ro sysfs /sys
  mount -t tmpfs tmpfs /sys/fs/cgroup
  while read -r target type options; do
    mkdir -p "$target"
    mount -t "$type" -o "${options/,release_agent=*,/,}" cgroup "$target"
    if [ "$type" = cgroup2 ]; then
      # A cgroup that contains processes cannot enable controllers for its children.
      mkdir "$target/system"
      echo $$ > "$target/system/cgroup.procs"
      sed -E 's/\w+/+&/g' "$target/cgroup.controllers" > "$target/cgroup.subtree_control"
    fi
  done <<< "$HIERARCHIES"
}

# Switches to a copy of the root that has only the top-level mounts. Copies of other clusters' mounts would keep their
# volumes busy and slow runc down, and unmounting them one by one can take minutes.
switch_root() {
  local writable=$1 new_root=/run directory
  local mount=(mount --no-mtab --no-canonicalize)
  "${mount[@]}" --bind / "$new_root"
  for directory in $(cut -d' ' -f2 /proc/self/mounts | grep -Ex '/[^/]+' | grep -Evx '/run|/sys' | sort -u) "$writable"; do
    "${mount[@]}" --bind "$directory" "$new_root$directory"
  done
  cd "$new_root"
  pivot_root . run
  umount --no-mtab --no-canonicalize --lazy /run
}

mount_private_directories() {
  local directory
  for directory in /run /dev/shm /var/lib /var/log; do
    mount --no-mtab -t tmpfs tmpfs "$directory"
  done
  mount --bind -o ro /proc/sys /proc/sys
  mount -o remount,bind,ro /
}

if [ "$1" = --inside ] && [ $$ = 1 ]; then
  switch_root "$2"
  mount_private_directories
  mount_sys
  ip link set lo up
  # The shell remains PID 1, to reap the runtime's orphans.
  TMPDIR=/run XDG_RUNTIME_DIR=/run "${@:3}" &
else
  cgroups=()
  HIERARCHIES=$(hierarchies)
  export HIERARCHIES
  trap clean_up EXIT
  trap 'exit 1' INT TERM HUP
  create_cgroups
  enter_namespaces "$@" &
fi
wait $!
