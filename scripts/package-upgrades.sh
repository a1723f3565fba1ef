#!/usr/bin/env bash
# Checks that dpkg upgrades each earlier package, and rolls it back, without a prompt and without losing the user's
# options. The earlier packages have their release's configuration files and maintainer scripts, but no binaries.
# Also checks that purging deletes join tokens and keeps data. `e2e_manual` checks the purge of a running node.
# Usage: scripts/package-upgrades.sh [BINARIES]
set -euo pipefail
cd "$(dirname "$0")/.."
declare -A commits=([0.1.0]=5c8f601f [0.2.0]=ff9cbddf)
edited_options='OPTIONS="--bootstrap"'
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root="$work/root"

fail() {
  echo "package upgrades: $1" >&2
  exit 1
}

# Usage: build_earlier_package VERSION FILE
build_earlier_package() {
  local tree="$work/$1" sources="${commits[$1]}:packaging" name
  mkdir -p "$tree/DEBIAN" "$tree/etc/default"
  for name in trireme-server trireme-node; do
    git show "$sources/$name.default" > "$tree/etc/default/$name"
    echo "/etc/default/$name" >> "$tree/DEBIAN/conffiles"
  done
  for name in postinst prerm postrm; do
    git show "$sources/$name" | install -m 755 /dev/stdin "$tree/DEBIAN/$name"
  done
  git show "$sources/control" \
    | sed "s/VERSION/$1/; s/ARCHITECTURE/all/; /SIZE/d; /DEPENDS/d" > "$tree/DEBIAN/control"
  dpkg-deb --build "$tree" "$2" > /dev/null
}

create_empty_root() {
  rm -rf "$root"
  mkdir -p "$root/bin" "$root/var/lib/dpkg"
  cp /bin/busybox "$root/bin"
  chroot "$root" /bin/busybox --install /bin
}

# Runs dpkg so that a prompt fails, even if dpkg's configuration on this machine would answer it.
run_dpkg() {
  if ! dpkg --root "$root" --log /dev/null --force-depends --refuse-confold,confdef,confnew "$@" < /dev/null > "$work/log" 2>&1; then
    cat "$work/log" >&2
    fail "dpkg $* failed"
  fi
}

edit_options() {
  echo "$edited_options" > "$root/etc/default/trireme-server"
}

install_and_check() {
  run_dpkg --install "$1"
  [ "$(cat "$root/etc/default/trireme-server")" = "$edited_options" ] || fail "$1 replaced the user's options"
  [ "$(stat -c %a "$root/etc/default/trireme-node")" = 600 ] || fail "$1 left no private options file for the node"
}

# Usage: purge_and_check [FILE...]
# Creates the files first, and checks that they survive the purge.
purge_and_check() {
  local token_files=(/etc/trireme/{token,config.yaml,config.yaml.d/join.yaml,config.yaml.d/join.yml})
  local file
  for file in "${token_files[@]}" "$@"; do install -D -m 600 /dev/null "$root$file"; done

  run_dpkg --remove trireme
  for file in "${token_files[@]}"; do
    [ -e "$root$file" ] || fail "removing the package without purging it deleted $file"
  done

  run_dpkg --purge trireme
  for file in "${token_files[@]}"; do
    [ ! -e "$root$file" ] || fail "purging left $file"
  done
  for file in "$@"; do
    [ -e "$root$file" ] || fail "purging deleted $file"
  done
  if compgen -G "$root/etc/default/trireme-*"; then fail 'purging left these files'; fi
}

if ! git show --quiet "${commits[@]}" > /dev/null 2>&1; then
  echo 'package upgrades: the earlier releases are not in the Git history'
  exit 75
fi
scripts/package.sh "$work/current" "$@" > /dev/null
current=$(echo "$work"/current/*.deb)

for version in "${!commits[@]}"; do
  earlier="$work/trireme_$version.deb"
  build_earlier_package "$version" "$earlier"
  create_empty_root
  run_dpkg --install "$earlier"
  edit_options
  for package in "$current" "$earlier" "$current"; do install_and_check "$package"; done
  purge_and_check /etc/trireme/secrets.key /var/lib/trireme/{server/tls/ca-key.pem,node/node.json}
  echo "package upgrades: upgrade from $version, rollback and purge passed"
done

create_empty_root
run_dpkg --install "$current"
edit_options
install_and_check "$current"
purge_and_check
[ ! -e "$root/etc/trireme" ] || fail 'purging left /etc/trireme'
echo 'package upgrades: new installation, reinstallation and purge passed'
