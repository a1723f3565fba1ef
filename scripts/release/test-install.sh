#!/usr/bin/env bash
# Runs a cluster from a release's artifacts with install.sh, on Debian roots. Each cluster has two machines, one with
# the .deb and one with the tarball, and both run a server and a node.
# Usage: scripts/release/test-install.sh [ARTIFACTS [DEBIAN_RELEASE...]]
set -euo pipefail
artifacts=${1:+$(realpath -m "$1")}
cd "$(dirname "$0")/../.."
source scripts/release/common.sh
source scripts/release/machines.sh
artifacts=${artifacts:-$CARGO_TARGET_DIR/artifacts}
releases=("${@:2}")
[ ${#releases[@]} -gt 0 ] || releases=(12 13)

if [ -z "${MACHINES_DIR:-}" ]; then
  check_prerequisites "$artifacts"
  for release in "${releases[@]}"; do scripts/release/debian-root.sh "$release" > /dev/null; done
  run_isolated scripts/release/test-install.sh "$artifacts" "${releases[@]}"
  exit
fi

DNS_ADDRESS=169.254.20.10
INSTALL_FROM_DIRECTORY='sh /mnt/artifacts/install.sh'
INSTALL_FROM_URL="curl -fsS http://$GATEWAY/install.sh | sh -s -- --from http://$GATEWAY"
BOOTSTRAP='server --bootstrap --address 192.0.2.11'
JOIN='--join 192.0.2.11 --address 192.0.2.12'
shared="$MACHINES_DIR/shared"

prepare_files() {
  mkdir "$shared"/{artifacts,corrupt,image}
  cp "$artifacts"/{install.sh,SHA256SUMS,*"$HOST_ARCHITECTURE".{deb,tar.gz}} "$shared/artifacts"
  cp "$shared"/artifacts/* "$shared/corrupt"
  truncate --size +1 "$shared"/corrupt/trireme*
  busybox httpd -p "$GATEWAY:80" -h "$shared/artifacts"

  cp "$(command -v busybox)" "$shared/image"
  echo hello > "$shared/image/index.html"
  printf '%s\n' 'FROM scratch' 'COPY busybox index.html /' 'CMD ["/busybox", "httpd", "-f"]' > "$shared/image/Dockerfile"
}

check_bad_input() {
  fails_on "$deb_machine" "sh /mnt/corrupt/install.sh $BOOTSTRAP" 'does not match SHA256SUMS'
  fails_on "$deb_machine" "sh /mnt/corrupt/install.sh --format tarball $BOOTSTRAP" 'does not match SHA256SUMS'
  fails_on "$deb_machine" "$INSTALL_FROM_URL/missing" 'failed to fetch'
  fails_on "$deb_machine" "$INSTALL_FROM_DIRECTORY server --name 'a b'" 'contains whitespace'
  on "$deb_machine" '! find /etc /usr/bin /usr/local /var/tmp -name "trireme*" | grep .'
}

create_cluster() {
  on "$deb_machine" "$INSTALL_FROM_DIRECTORY $BOOTSTRAP"
  on "$deb_machine" "$INSTALL_FROM_DIRECTORY node --address 192.0.2.11"
  try_on "$deb_machine" 'trireme token create --for server 2> /dev/null' > "$shared/server-token"
  node_token=$(try_on "$deb_machine" 'trireme token create 2> /dev/null')

  # Repeating a failed command with the right token must repair the installation.
  fails_on "$tarball_machine" "$INSTALL_FROM_URL --format tarball --timeout 5 node $JOIN --token tr1.AAAA.${node_token##*.}" 'has not started'
  fails_on "$tarball_machine" "$INSTALL_FROM_URL" 'has not started'
  on "$tarball_machine" "$INSTALL_FROM_URL node $JOIN --token $node_token"
  on "$tarball_machine" "$INSTALL_FROM_URL server $JOIN --token-file /mnt/server-token"
  wait_on "$deb_machine" "trireme member list | grep $tarball_machine"
  fails_on "$tarball_machine" "$INSTALL_FROM_URL --format deb" 'installed from the tarball'
  fails_on "$tarball_machine" 'dpkg --install /mnt/artifacts/*.deb' 'installed from the tarball'
}

# Usage: check_pod NODE CLIENT_MACHINE
check_pod() {
  local address
  on "$1" 'trireme image build -t web:1 /mnt/image'
  on "$1" "kubectl run $1 --image web:1 --port 80 --expose --overrides '{\"spec\": {\"nodeName\": \"$1\"}}'"
  address=$(try_on "$1" "kubectl get service $1 -o 'jsonpath={.spec.clusterIP}'")
  wait_on "$2" "curl -fsS --max-time 2 http://$address | grep hello"
}

# Usage: check_second_run MACHINE ROLE FLAGS
check_second_run() {
  local options="/etc/default/trireme-$2"
  local pid
  pid=$(main_pid "$1" "trireme-$2")
  on "$1" "echo NO_PROXY=example.com >> $options; cp $options /root/options"
  on "$1" "$INSTALL_FROM_URL $2 $3"
  fails_on "$1" "$INSTALL_FROM_URL $2 $3 --max-pods 50" 'has different flags'
  fails_on "$1" "$INSTALL_FROM_URL --reconfigure $2 $3 --adress 192.0.2.9" 'the flags are invalid'
  fails_on "$1" "$INSTALL_FROM_URL --reconfigure $2 $3 --data /srv/empty" 'would start without its data'
  fails_on "$1" "$INSTALL_FROM_URL --reconfigure $2 --address 192.0.2.99" 'not an address of this machine'
  fails_on "$1" "$INSTALL_FROM_URL $2 --token oops" 'does not have the form'
  fails_on "$1" "$INSTALL_FROM_URL $2 --token ${node_token%.*}.$(printf '%064d' 0)" 'another CA'
  on "$1" "cmp $options /root/options"
  [ "$(main_pid "$1" "trireme-$2")" = "$pid" ] || fail "a second run restarted the $2 on $1"
}

check_reconfiguration() {
  local role
  for role in server node; do
    on "$tarball_machine" "TRIREME_TOKEN=\$(trireme token create --for $role) $INSTALL_FROM_DIRECTORY $role"
    on "$tarball_machine" "grep -e '^OPTIONS=\"$JOIN' /etc/default/trireme-$role"
  done
  on "$tarball_machine" "$INSTALL_FROM_URL --reconfigure node $JOIN --max-pods 50"
  wait_on "$deb_machine" "kubectl get node $tarball_machine -o 'jsonpath={.status.capacity.pods}' | grep -x 50"
  on "$tarball_machine" "$INSTALL_FROM_URL node --max-pods=50 $JOIN"

  on "$tarball_machine" 'cp -p /etc/trireme/{node,own}-token; sed -i s/node-token/own-token/ /etc/default/trireme-node'
  on "$tarball_machine" "$INSTALL_FROM_URL --reconfigure node $JOIN"
  on "$tarball_machine" 'grep own-token /etc/default/trireme-node && rm /etc/trireme/own-token'
  on "$tarball_machine" "$INSTALL_FROM_URL node --token $node_token"
}

# Replaces the binaries while they run.
check_tarball_replacement() {
  local pid
  pid=$(main_pid "$tarball_machine" trireme-node)
  on "$tarball_machine" 'echo 99.0.0 > /usr/local/share/trireme/version'
  fails_on "$tarball_machine" "$INSTALL_FROM_URL" 'add --allow-downgrade'
  on "$tarball_machine" "$INSTALL_FROM_URL --allow-downgrade"
  on "$tarball_machine" 'systemctl is-active trireme-node; grep NO_PROXY /etc/default/trireme-node'
  [ "$(main_pid "$tarball_machine" trireme-node)" != "$pid" ] || fail 'replacing the binaries did not restart the node'
}

check_server_mistakes() {
  local reconfigure="$INSTALL_FROM_URL --reconfigure"
  fails_on "$tarball_machine" "$reconfigure --timeout 5 server --join 192.0.2.11 --address 127.0.0.1" 'has not started'
  on "$tarball_machine" 'journalctl -u trireme-server | grep "could not reach this server at 127.0.0.1"'

  on "$tarball_machine" '! journalctl | grep "ignoring the join token"'
  on "$tarball_machine" "echo tr1.AAAA.$(printf '%064d' 0) > /etc/trireme/server-token"
  on "$tarball_machine" "$reconfigure server $JOIN --cluster-cidr 10.50.0.0/16 2> /root/warnings"
  on "$tarball_machine" 'grep "ignoring the join token" /root/warnings && grep "only for a new cluster" /root/warnings'

  on "$deb_machine" "trireme member remove $tarball_machine"
  wait_on "$tarball_machine" 'journalctl -u trireme-server | grep "was removed from the cluster"'
  fails_on "$tarball_machine" "$INSTALL_FROM_URL --timeout 20 server" 'journalctl -u trireme-server'
}

check_tokens_are_private() {
  on "$tarball_machine" 'journalctl --no-pager; cat /proc/[0-9]*/cmdline | tr "\0" " "'
  if grep -F -e "$node_token" -f "$shared/server-token" "$MACHINES_DIR/output"; then
    fail 'a join token appears in the output, the journal or a command line'
  fi
  on "$tarball_machine" '! stat -c %a /etc/trireme/{server,node}-token 2>&1 | grep -vx 600'
}

# Usage: check_purge MACHINE COMMAND
check_purge() {
  on "$1" "ip address show lo | grep $DNS_ADDRESS"
  on "$1" "$2"
  on "$1" "! ip address show lo | grep $DNS_ADDRESS"
  on "$1" '! find /etc /usr -name "*trireme*" | grep .'
  on "$1" "! grep -rlF -e $node_token -f /mnt/server-token /etc /var/log /var/tmp /var/lib/trireme/node | grep ."
  wait_on "$1" '! cat /proc/[0-9]*/comm | grep -E "trireme|busybox"'
  on "$1" 'test -s /var/lib/trireme/server/server.json'
}

create_network
prepare_files
for release in "${releases[@]}"; do
  deb_machine="deb-$release"
  tarball_machine="tarball-$release"
  boot "$deb_machine" "$release" 192.0.2.11
  boot "$tarball_machine" "$release" 192.0.2.12

  check_bad_input
  create_cluster
  check_pod "$deb_machine" "$tarball_machine"
  check_pod "$tarball_machine" "$deb_machine"
  check_second_run "$deb_machine" server "${BOOTSTRAP#server }"
  check_second_run "$tarball_machine" node "$JOIN --token $node_token"
  check_reconfiguration
  check_tarball_replacement
  check_server_mistakes
  check_tokens_are_private
  check_purge "$tarball_machine" 'trireme-uninstall --purge'
  check_purge "$deb_machine" 'apt-get purge --yes trireme'

  power_off "$deb_machine"
  power_off "$tarball_machine"
  echo "test-install: Debian $release passed"
done
