#!/bin/sh
# Installs Trireme from a release's artifacts, and optionally starts a server or a node.
# Nothing runs before the last line, so a truncated download has no effect.
set -eu

VERSION='@VERSION@'
MIN_GLIBC='@GLIBC@'
DEFAULT_LOCATION='@DOWNLOAD_URL@'
PREFIX=/usr/local
# The oldest version with which nodes are tested.
MIN_NFT=1.0.2
# Allows for a joining server to download a snapshot.
DEFAULT_START_TIMEOUT_SECONDS=300
# Allows for the automatic upgrades that run after a machine's first boot.
APT_LOCK_TIMEOUT_SECONDS=300
# A download that makes no progress for this long has failed.
STALL_TIMEOUT_SECONDS=60

usage() {
  cat << END
Usage: install.sh [OPTIONS] [server|node [FLAGS...]]

Installs Trireme $VERSION. With a role, also starts "trireme server" or "trireme node" with FLAGS.
The join token is read from --token-file FILE, --token TOKEN or the variable TRIREME_TOKEN.

Options:
  --from LOCATION    URL or directory of the artifacts
  --format FORMAT    deb, rpm or tarball [default: the installed format, or the distribution's]
  --reconfigure      Replace the service's existing flags with FLAGS
  --allow-downgrade  Replace a newer release
  --timeout SECONDS  Time to wait for the service to start [default: $DEFAULT_START_TIMEOUT_SECONDS]
END
}

log() {
  printf 'install.sh: %s\n' "$*" >&2
}

fail() {
  log "$@"
  exit 1
}

has_command() {
  command -v "$1" > /dev/null
}

# Usage: is_older VERSION OTHER_VERSION
is_older() {
  ! printf '%s\n' "$2" "$1" | sort -C -V
}

# Errors never quote an unknown argument, because it could be a token.
parse_arguments() {
  location=''
  format=''
  role=''
  flags=''
  reconfigure=false
  allow_downgrade=false
  timeout_seconds=$DEFAULT_START_TIMEOUT_SECONDS
  token=${TRIREME_TOKEN:-}
  unset TRIREME_TOKEN

  while [ $# -gt 0 ] && [ -z "$role" ]; do
    case $1 in
      --from) location=${2:?--from requires a value}; shift ;;
      --format) format=${2:?--format requires a value}; shift ;;
      --timeout) timeout_seconds=${2:?--timeout requires a value}; shift ;;
      --reconfigure) reconfigure=true ;;
      --allow-downgrade) allow_downgrade=true ;;
      -h | --help) usage; exit ;;
      server | node) role=$1 ;;
      *) usage >&2; fail 'unknown option or role' ;;
    esac
    shift
  done
  case $timeout_seconds in
    *[!0-9]*) fail '--timeout must be a number of seconds' ;;
  esac

  while [ $# -gt 0 ]; do
    case $1 in
      --token) token=${2:?--token requires a value}; shift ;;
      --token=*) token=${1#*=} ;;
      --token-file) read_token "${2:?--token-file requires a value}"; shift ;;
      --token-file=*) read_token "${1#*=}" ;;
      tr1.*) fail 'a join token must follow --token' ;;
      -h | --help) usage; exit ;;
      --from | --format | --timeout | --reconfigure | --allow-downgrade) fail "$1 must come before $role" ;;
      '' | *[[:space:]\"\'\\\$\`]*)
        fail 'a flag is empty or contains whitespace, a quote, a backslash or $; set it in /etc/trireme/config.yaml'
        ;;
      *) flags="${flags:+$flags }$1" ;;
    esac
    shift
  done
}

read_token() {
  token=$(cat "$1" 2> /dev/null) || fail 'failed to read the file that --token-file names'
  [ -n "$token" ] || fail 'the file that --token-file names is empty'
}

check_host() {
  [ "$(id -u)" = 0 ] || fail 'run this script as root'
  case $(uname -sm) in
    'Linux x86_64') architecture=amd64 ;;
    'Linux aarch64') architecture=arm64 ;;
    *) fail "Trireme requires Linux on x86-64 or arm64, not $(uname -sm)" ;;
  esac
  glibc=$(getconf GNU_LIBC_VERSION 2> /dev/null) || glibc=0
  if is_older "${glibc#glibc }" "$MIN_GLIBC"; then
    fail "Trireme requires glibc $MIN_GLIBC or later"
  fi
  if [ -n "$role" ] && [ ! -d /run/systemd/system ]; then
    fail "starting a $role requires systemd; omit the role to install only the files"
  fi
}

find_installation() {
  installed_format=''
  installed_version=''
  if [ -e "$PREFIX/share/trireme/version" ]; then
    installed_format=tarball
    installed_version=$(cat "$PREFIX/share/trireme/version")
  elif dpkg-query --status trireme 2> /dev/null | grep -q '^Status: .* installed$'; then
    installed_format=deb
    installed_version=$(dpkg-query --show trireme | cut -f2)
  elif rpm --query trireme > /dev/null 2>&1; then
    installed_format=rpm
    installed_version=$(rpm --query --queryformat '%{VERSION}' trireme)
  fi
}

default_format() {
  if [ -n "$installed_format" ]; then
    echo "$installed_format"
  elif has_command apt-get; then
    echo deb
  elif has_command dnf; then
    echo rpm
  else
    echo tarball
  fi
}

select_artifact() {
  format=${format:-$(default_format)}
  case $format in
    deb) artifact="trireme_${VERSION}_$architecture.deb" ;;
    rpm) artifact="trireme-$VERSION-1.$(uname -m).rpm" ;;
    tarball) artifact="trireme-$VERSION-linux-$architecture.tar.gz" ;;
    *) fail '--format must be deb, rpm or tarball' ;;
  esac
  [ -n "$installed_format" ] || return 0

  if [ "$format" != "$installed_format" ]; then
    fail "Trireme is installed from the $installed_format; uninstall it before you change the format"
  fi
  if is_older "$VERSION" "$installed_version" && ! $allow_downgrade; then
    fail "the newer release $installed_version is installed; to roll back, add --allow-downgrade"
  fi
}

# Usage: fetch FILE
fetch() {
  case $location in
    http://* | https://*)
      if has_command curl; then
        curl -fsSL --retry 3 --speed-time "$STALL_TIMEOUT_SECONDS" -o "$work/$1" "${location%/}/$1"
      elif has_command wget; then
        wget -q --tries 3 --timeout "$STALL_TIMEOUT_SECONDS" -O "$work/$1" "${location%/}/$1"
      else
        fail 'downloading requires curl or wget'
      fi
      ;;
    *) cp "${location#file://}/$1" "$work/$1" ;;
  esac || fail "failed to fetch $1; check --from"
}

fetch_and_verify() {
  if [ -z "$location" ] && [ -f "$0" ] && [ -f "$(dirname "$0")/$artifact" ]; then
    location=$(dirname "$0")
  fi
  location=${location:-$DEFAULT_LOCATION}
  [ -n "$location" ] || fail "pass the URL or directory that contains $artifact with --from"

  fetch SHA256SUMS
  fetch "$artifact"
  checksum_line=$(cd "$work" && sha256sum "$artifact")
  if ! grep -qxF "$checksum_line" "$work/SHA256SUMS"; then
    fail "the checksum of $artifact does not match SHA256SUMS; nothing was installed"
  fi
}

install_deb() {
  export DEBIAN_FRONTEND=noninteractive
  # apt reads the package as an unprivileged user.
  chmod -R a+rX "$work"
  set -- install --yes --allow-downgrades -o "DPkg::Lock::Timeout=$APT_LOCK_TIMEOUT_SECONDS" "$work/$artifact"
  if ! apt-get "$@"; then
    log 'retrying with updated package lists'
    apt-get update
    apt-get "$@"
  fi
}

install_rpm() {
  if has_command dnf; then
    dnf install --assumeyes "$work/$artifact"
  else
    rpm --upgrade --oldpackage "$work/$artifact"
  fi
}

install_tarball() {
  mkdir "$work/tree"
  tar -xzf "$work/$artifact" -C "$work/tree" --strip-components 1
  file_list="$work/tree/share/trireme/files"
  if [ -n "$installed_version" ]; then
    grep -vxFf "$file_list" "$PREFIX/share/trireme/files" | (cd "$PREFIX" && xargs rm -f)
  fi

  # Each file is renamed into place, because the old binaries may be running.
  while read -r file; do
    install -D -m "$(stat -c %a "$work/tree/$file")" "$work/tree/$file" "$PREFIX/$file.new"
    mv -f "$PREFIX/$file.new" "$PREFIX/$file"
  done < "$file_list"

  mkdir -p /etc/default /etc/trireme
  install -d -m 700 /etc/trireme/config.yaml.d
  sh "$PREFIX/share/trireme/scripts/postinst" configure "$installed_version"
  # Written last, so that the next run repeats an interrupted installation.
  echo "$VERSION" > "$PREFIX/share/trireme/version"
}

# Usage: write_private_file FILE CONTENT
write_private_file() {
  (umask 077 && printf '%s\n' "$2" > "$1.new")
  mv -f "$1.new" "$1"
}

configure_service() {
  options_changed=false
  options_file="/etc/default/trireme-$role"
  # A token on the service's command line would be visible to every user.
  token_file="/etc/trireme/$role-token"
  if [ -n "$token" ]; then write_private_file "$token_file" "$token"; fi
  [ -n "$flags$token" ] || return 0
  if [ -e "$token_file" ]; then flags="${flags:+$flags }--token-file $token_file"; fi

  [ -e "$options_file" ] || write_private_file "$options_file" ''
  current=$(sed -n 's/^[[:space:]]*OPTIONS[[:space:]]*=//p' "$options_file" | tail -n 1)
  case $current in
    "\"$flags\"") return 0 ;;
    '' | '""') ;;
    *)
      if ! $reconfigure; then
        log "warning: keeping the different OPTIONS in $options_file; to replace them, add --reconfigure"
        return 0
      fi
      ;;
  esac

  # The last assignment takes effect, so the user's lines can stay in the file.
  write_private_file "$options_file" "$(sed '/^OPTIONS=""$/d' "$options_file")
OPTIONS=\"$flags\""
  options_changed=true
}

check_nftables() {
  has_command nft || fail 'a node requires nftables; install it, and run this script again'
  nft_version=$(nft --version | cut -d' ' -f2)
  if is_older "${nft_version#v}" "$MIN_NFT"; then
    fail "a node requires nftables $MIN_NFT or later, but found $nft_version; install a newer version, and run this script again"
  fi
}

start_service() {
  service="trireme-$role"
  systemctl enable --quiet "$service"
  if $options_changed || ! systemctl is-active --quiet "$service"; then
    if ! timeout "$timeout_seconds" systemctl restart "$service"; then
      fail "$service has not started, and keeps retrying; for the cause, run: journalctl -u $service"
    fi
  fi
  log "$service is running"
}

main() {
  # Tracing would print the token.
  set +x
  umask 022
  PATH="$PATH:/usr/sbin:/sbin"
  parse_arguments "$@"
  check_host
  find_installation
  select_artifact

  if [ "$installed_version" = "$VERSION" ]; then
    log "Trireme $VERSION is already installed"
  else
    work=$(mktemp -d "${TMPDIR:-/var/tmp}/trireme-install.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT TERM
    fetch_and_verify
    "install_$format" < /dev/null
    log "installed $artifact"
  fi

  if [ "$role" = node ]; then check_nftables; fi
  if [ -n "$role" ]; then
    configure_service
    start_service
  fi
}

main "$@"
