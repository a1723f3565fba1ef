# shellcheck shell=bash disable=SC2034
# Settings and functions that the packaging scripts share. Source this file from the repository's root.
source scripts/environment.sh
export MAINTAINER="${MAINTAINER:-Trireme project}"
export LC_ALL=C
export SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2> /dev/null || stat -c %Y Cargo.toml)}"
umask 022
shopt -s inherit_errexit

VERSION=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
HOST_ARCHITECTURE=$(dpkg --print-architecture)
# RHEL 9 has the oldest glibc of the supported distributions.
MIN_GLIBC=2.34
PROGRAMS=(trireme trireme-shim trireme-proxy trireme-simulate)
# The name of each Debian architecture in RPM and in Rust targets.
declare -A MACHINE_TYPES=([amd64]=x86_64 [arm64]=aarch64)

fail() {
  echo "$(basename "$0" .sh): $*" >&2
  exit 1
}

check_architecture() {
  [ -n "${MACHINE_TYPES[$1]:-}" ] || fail "unknown architecture $1; expected amd64 or arm64"
}

# Usage: render TEMPLATE [NAME=VALUE...]
# Prints the template with @VERSION@ and each @NAME@ replaced.
render() {
  local text setting
  text=$(< "$1")
  for setting in "VERSION=$VERSION" "${@:2}"; do
    text=${text//"@${setting%%=*}@"/"${setting#*=}"}
  done
  printf '%s\n' "$text"
}

# Usage: reproducible_tar TAR_ARGUMENT...
# Prints an archive that does not depend on the user or the time of the build.
reproducible_tar() {
  tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" "$@"
}

# Usage: create_archive DIRECTORY FILE
create_archive() {
  reproducible_tar --directory "$(dirname "$1")" "$(basename "$1")" | gzip --no-name > "$2"
}

# Usage: stage_files TREE HOST_TRIREME
# Stages everything except the binaries. HOST_TRIREME generates the completions and the man pages.
stage_files() {
  local tree=$1
  local trireme=$2
  local share="$tree/usr/share"

  install -d "$tree/etc/trireme"
  install -d -m 700 "$tree/etc/trireme/config.yaml.d"
  install -D -m 644 -t "$tree/usr/lib/systemd/system" packaging/*.service
  install -D -m 644 -t "$share/trireme/defaults" packaging/*.default
  install -m 644 -t "$share/trireme" packaging/monitoring/*

  install -D -m 644 -t "$share/licenses/trireme" LICENSE
  install -D -m 644 -t "$share/doc/trireme" LICENSE README.md ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md SECURITY.md
  cp -r --no-preserve=mode docs "$share/doc/trireme"

  install -d "$share"/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d,man/man1}
  "$trireme" completions bash > "$share/bash-completion/completions/trireme"
  "$trireme" completions zsh > "$share/zsh/site-functions/_trireme"
  "$trireme" completions fish > "$share/fish/vendor_completions.d/trireme.fish"
  "$trireme" manual "$share/man/man1" > /dev/null
  gzip -9n "$share"/man/man1/*
}

# Usage: build_deb TREE ARCHITECTURE LIBRARY_DEPENDENCIES FILE [DPKG_DEB_OPTION...]
build_deb() {
  local root="$1-deb"
  cp -al "$1" "$root"
  # Earlier packages have their units in /lib. With a merged /usr, dpkg can lose a file that moves to /usr/lib.
  mv "$root/usr/lib" "$root/lib"
  mv "$root/usr/share/zsh"/{site-functions,vendor-completions}
  install -d "$root/etc/default"
  install -m 644 LICENSE "$root/usr/share/doc/trireme/copyright"

  install -D -m 755 -t "$root/DEBIAN" packaging/{preinst,postinst,prerm,postrm}
  (cd "$root" && find lib usr -type f -print0 | sort -z | xargs -0 md5sum > DEBIAN/md5sums)
  render packaging/control "ARCHITECTURE=$2" "DEPENDS=$3" "MAINTAINER=$MAINTAINER" \
    "SIZE=$(du -sk --apparent-size "$root" | cut -f1)" > "$root/DEBIAN/control"
  dpkg-deb --root-owner-group -Zzstd "${@:5}" --build "$root" "$4" > /dev/null
}
