#!/bin/busybox sh
# shellcheck shell=dash
# Init process of the virtual machine of arm64-pod.sh. Starts a server and a node, runs a pod, prints the pod's log
# and powers off.
set -eu
[ $$ = 1 ] || { echo 'this script runs only as the init process of a guest; run arm64-pod.sh' >&2; exit 1; }
export PATH=/usr/sbin:/usr/bin HOME=/root
address=192.0.2.2
tls=/var/lib/trireme/server/tls
pod=/api/v1/namespaces/default/pods/uname
# Timeout for each step. It is long because the CPU is emulated, and the host may be under load.
timeout_seconds=600

set_up_machine() {
  /bin/busybox mount -t proc proc /proc
  /bin/busybox --install -s /usr/bin
  # The kernel loads modules on demand through this path.
  ln -s /bin/busybox /sbin/modprobe
  mount -t sysfs sys /sys
  mount -t cgroup2 -o nsdelegate cgroup /sys/fs/cgroup
  mount -t devtmpfs dev /dev
  mkdir /dev/pts /dev/shm
  mount -t devpts pts /dev/pts
  mount -t tmpfs shm /dev/shm
  mount -t tmpfs run /run
  mount --make-rshared /
  ln -s /run /var/run
  echo 'root:x:0:0::/root:/bin/sh' > /etc/passwd
  echo '127.0.0.1 localhost guest' > /etc/hosts
  : > /etc/resolv.conf
  hostname guest
  modprobe overlay

  # A dummy interface provides the node's address and default route.
  modprobe dummy numdummies=1
  ip link set lo up
  ip address add "$address/24" dev dummy0
  ip link set dummy0 up
  ip route add default via 192.0.2.1
}

# Usage: retry DESCRIPTION COMMAND...
# Runs the command until it succeeds, and leaves its standard output in /run/stdout.
retry() {
  local description="$1" deadline=$(($(date +%s) + timeout_seconds))
  shift
  echo "$(cut -d . -f 1 /proc/uptime) s: $description"
  until "$@" > /run/stdout 2> /run/stderr; do
    # shellcheck disable=SC2086
    if [ "$(date +%s)" -ge "$deadline" ] || ! kill -0 $daemons; then
      echo "failed: $description"
      cat /run/stdout /run/stderr
      return 1
    fi
    sleep 3
  done
}

api_get() {
  curl --silent --show-error --fail-with-body --max-time 60 \
    --cacert "$tls/ca.pem" --cert "$tls/admin.pem" --key "$tls/admin-key.pem" "https://$address:6443$1"
}

pod_has_finished() {
  api_get "$pod" > /run/pod.json && grep -qE '"phase": ?"(Succeeded|Failed)"' /run/pod.json
}

power_off() {
  local status=$?
  set +e
  if [ "$status" != 0 ]; then
    tail -n 60 /var/log/server.log /var/log/node.log /run/pod.json
    dmesg | tail -n 20
  fi
  poweroff -f
}

trap power_off EXIT
set_up_machine
uname -srm
trireme --version

trireme server --bootstrap --address "$address" --disable ingress-gateway,egress-gateway \
  --node-monitor-grace-seconds "$timeout_seconds" > /var/log/server.log 2>&1 &
daemons=$!
retry 'creating a join token' trireme token create
cp /run/stdout /run/token

trireme node --join "$address:6443" --token-file /run/token --address "$address" > /var/log/node.log 2>&1 &
daemons="$daemons $!"
retry 'waiting for the node to register' api_get /api/v1/nodes/guest

mkdir /tmp/image
cp /bin/busybox /tmp/image/
cat > /tmp/image/Dockerfile <<'END'
FROM scratch
COPY busybox /bin/busybox
END
retry 'building the image' trireme image --data /var/lib/trireme/node build -t trireme.local/busybox:test /tmp/image

cat > /tmp/pod.yaml <<'END'
apiVersion: v1
kind: Pod
metadata:
  name: uname
  namespace: default
spec:
  restartPolicy: Never
  nodeSelector:
    kubernetes.io/arch: arm64
  securityContext:
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: main
      image: trireme.local/busybox:test
      imagePullPolicy: Never
      command: [/bin/busybox, sh, -c]
      args:
        - echo "machine=$(busybox uname -m) seccomp=$(busybox grep -w Seccomp /proc/self/status | busybox cut -f 2)"
END
retry 'creating the pod' trireme apply --atomic --data /var/lib/trireme/server -f /tmp/pod.yaml
retry 'waiting for the pod to finish' pod_has_finished
grep -qE '"phase": ?"Succeeded"' /run/pod.json
retry "reading the pod's log" api_get "$pod/log"
echo "pod log: $(cat /run/stdout)"
