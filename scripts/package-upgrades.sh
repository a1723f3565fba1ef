#!/usr/bin/env bash
# Upgrades a running server from each earlier package on Debian 12. For the previous release, also rolls it back and
# upgrades it again. No step may prompt, or lose the user's options or the cluster's data. Also checks that purging
# deletes join tokens and keeps data.
# Usage: scripts/package-upgrades.sh [ARTIFACTS]
set -euo pipefail
artifacts=${1:+$(realpath -m "$1")}
cd "$(dirname "$0")/.."
source scripts/release/common.sh
source scripts/release/machines.sh
artifacts=${artifacts:-$CARGO_TARGET_DIR/artifacts}
EARLIER_VERSIONS=(0.1.0 0.2.0 0.3.0)
EDITED_OPTIONS='OPTIONS="--bootstrap --address 192.0.2.11"'
earlier_packages="$PEERS/earlier-packages"

# Packages a release's binaries with that release's own script.
build_earlier_package() (
  binaries=$(scripts/old-release.sh "$1")
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  git archive "$(scripts/old-release.sh --commit "$1")" | tar --extract --directory "$work"
  mkdir -p "$work/target/release" "$earlier_packages"
  zstd --decompress --quiet --output-dir-flat "$work/target/release" "$binaries"/trireme*.zst
  # The script of 0.2.0 requires the simulator, which is not archived and plays no part in an upgrade.
  cp /bin/false "$work/target/release/simulation"
  chmod 755 "$work"/target/release/*

  # Skip the slow compression, and do not derive the dependencies from the host, which may not be Debian 12.
  sed -i 's/-Zxz -z1/-Zzstd/; s/^depends=.*/depends="librocksdb7.8, libseccomp2, libzstd1"/' "$work/scripts/package.sh"
  CARGO_TARGET_DIR="$work/target" "$work/scripts/package.sh" > /dev/null
  mv "$work"/target/*.deb "$earlier_packages/trireme_$1.deb"
)

# Downloads the libraries that the earlier packages need. The machines have no access to Debian's archive.
download_libraries() (
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  mkdir -p "$work"/{lists,libraries}/partial
  apt=(apt-get -qq -o "Dir=$1" -o "Dir::State::status=$1/var/lib/dpkg/status" -o "Dir::State::Lists=$work/lists"
    -o "Dir::Cache=$work" -o "Dir::Cache::Archives=$work/libraries" -o APT::Sandbox::User=root)
  "${apt[@]}" update --error-on=any || skip "Debian's archive is unreachable"
  "${apt[@]}" install --download-only librocksdb7.8
  mv "$work/libraries" "$earlier_packages"
)

if [ -z "${MACHINES_DIR:-}" ]; then
  check_prerequisites "$artifacts"
  git cat-file -e "$(scripts/old-release.sh --commit "${EARLIER_VERSIONS[0]}")" 2> /dev/null \
    || skip 'the earlier releases are not in the Git history'
  root=$(scripts/release/debian-root.sh 12)
  for version in "${EARLIER_VERSIONS[@]}"; do
    [ -e "$earlier_packages/trireme_$version.deb" ] || build_earlier_package "$version"
  done
  [ -d "$earlier_packages/libraries" ] || download_libraries "$root"
  run_isolated scripts/package-upgrades.sh "$artifacts"
  exit
fi

# Standard input is empty, so a prompt fails the installation.
install_package() {
  on "$machine" "apt-get install --yes --allow-downgrades -o Dpkg::Options::=--refuse-confold,confdef,confnew /mnt/trireme_$1.deb"
  on "$machine" "dpkg-query --show trireme | cut -f2 | grep -xF $1"
}

# Usage: write_data STEP
# Restarts the server afterwards, so that this release's RocksDB also writes the data to a table file.
write_data() {
  wait_on "$machine" 'kubectl get namespace default'
  on "$machine" "kubectl create secret generic step-$1 --from-literal step=$1"
  on "$machine" 'kubectl get secrets -o "jsonpath={.items[*].metadata.uid} {.items[*].data}" > /root/data'
  on "$machine" 'systemctl restart trireme-server'
}

check_server() {
  on "$machine" "test /proc/$(main_pid "$machine" trireme-server)/exe -ef /usr/bin/trireme"
  on "$machine" 'systemctl is-enabled trireme-server'
  on "$machine" "echo '$EDITED_OPTIONS' | cmp - /etc/default/trireme-server"
  on "$machine" 'stat -c %a /etc/default/trireme-node | grep -x 600'
  wait_on "$machine" 'kubectl get secrets -o "jsonpath={.items[*].metadata.uid} {.items[*].data}" | cmp - /root/data'
}

check_purge() {
  local token_files='/etc/trireme/{token,server-token,node-token,config.yaml,config.yaml.d/join.{yaml,yml}}'
  on "$machine" "touch $token_files /etc/trireme/secrets.key"
  on "$machine" "apt-get remove --yes trireme; ls $token_files /etc/default/trireme-server"
  on "$machine" 'apt-get purge --yes trireme; ls /etc/trireme/secrets.key /var/lib/trireme/server/tls/ca-key.pem'
  on "$machine" '! find /etc -path "*trireme*" ! -type d ! -name secrets.key | grep .'
}

create_network
cp -r "$earlier_packages"/* "$MACHINES_DIR/shared"
cp "$artifacts/trireme_${VERSION}_$HOST_ARCHITECTURE.deb" "$MACHINES_DIR/shared/trireme_$VERSION.deb"

for earlier in "${EARLIER_VERSIONS[@]}"; do
  machine="from-${earlier//./-}"
  boot "$machine" 12 192.0.2.11
  on "$machine" 'dpkg --install /mnt/libraries/*.deb'
  install_package "$earlier"
  on "$machine" "echo '$EDITED_OPTIONS' > /etc/default/trireme-server; systemctl enable --now trireme-server"

  versions=("$VERSION")
  [ "$earlier" != "${EARLIER_VERSIONS[-1]}" ] || versions+=("$earlier" "$VERSION")
  step=0
  for version in "${versions[@]}"; do
    step=$((step + 1))
    write_data "$step"
    install_package "$version"
    check_server
  done

  check_purge
  power_off "$machine"
  echo "package-upgrades: the upgrade from $earlier passed"
done
