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
# A server that was removed from its cluster finds that out within this time after its start, and exits.
SERVER_SETTLE_SECONDS=15
# A download that makes no progress for this long has failed.
STALL_TIMEOUT_SECONDS=60
# The tarball's version while its files are replaced. It is older than any release, so the next run installs again.
INCOMPLETE_VERSION=0
OPTIONS_ASSIGNMENT='^[[:space:]]*OPTIONS[[:space:]]*='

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
      --from=*) location=${1#*=} ;;
      --format=*) format=${1#*=} ;;
      --timeout=*) timeout_seconds=${1#*=} ;;
      --reconfigure) reconfigure=true ;;
      --allow-downgrade) allow_downgrade=true ;;
      -h | --help) usage; exit ;;
      server | node) role=$1 ;;
      *) usage >&2; fail 'unknown option or role' ;;
    esac
    shift
  done
  case $timeout_seconds in
    '' | *[!0-9]*) fail '--timeout must be a number of seconds' ;;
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
  if [ -n "$token" ] && ! printf '%s\n' "$token" | grep -Eq '^\s*tr1\.[^.]+\.[0-9a-f]{64}\s*$'; then
    fail 'the join token does not have the form tr1.SECRET.HASH; check that it was copied whole, and saved without a BOM'
  fi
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

# Packages up to 0.2.0 made the options conffiles, and dpkg remembers them after an upgrade.
check_no_conffiles() {
  if dpkg-query --status trireme 2> /dev/null | grep -q '^ /etc/default/trireme-'; then
    fail 'purging the removed Debian package would later delete the options; back up /etc/default/trireme-* and' \
      '/etc/trireme, run "apt-get purge trireme", and restore them'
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
  if [ -z "$installed_format" ]; then
    [ "$format" = deb ] || check_no_conffiles
    return 0
  fi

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
  esac || fail "failed to fetch $1; check --from, and the free space in ${work%/*}"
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
  if ! tr -d '\r' < "$work/SHA256SUMS" | grep -qxF "$checksum_line"; then
    fail "the checksum of $artifact does not match SHA256SUMS; nothing was installed"
  fi
}

install_deb() {
  export DEBIAN_FRONTEND=noninteractive
  # apt reads the package as an unprivileged user.
  chmod -R a+rX "$work"
  set -- install --yes --allow-downgrades -o "DPkg::Lock::Timeout=$APT_LOCK_TIMEOUT_SECONDS" "$work/$artifact"
  if ! apt-get --download-only "$@" > /dev/null; then
    log 'retrying with updated package lists'
    apt-get update
  fi
  apt-get "$@"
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
  mkdir -p "$PREFIX/share/trireme"
  echo "$INCOMPLETE_VERSION" > "$PREFIX/share/trireme/version"
  if [ -e "$PREFIX/share/trireme/files" ]; then
    grep -vxFf "$file_list" "$PREFIX/share/trireme/files" | (cd "$PREFIX" && xargs rm -f)
  fi

  # Each file is renamed into place, because the old binaries may be running.
  while read -r file; do
    if ! install -D -m "$(stat -c %a "$work/tree/$file")" "$work/tree/$file" "$PREFIX/$file.new"; then
      rm -f "$PREFIX/$file.new"
      fail "the installation is incomplete; check the free space in $PREFIX, and run this script again"
    fi
    mv -f "$PREFIX/$file.new" "$PREFIX/$file"
  done < "$file_list"

  mkdir -p /etc/default /etc/trireme
  install -d -m 700 /etc/trireme/config.yaml.d
  sh "$PREFIX/share/trireme/scripts/postinst" configure "$installed_version"
  echo "$VERSION" > "$PREFIX/share/trireme/version"
}

# Usage: write_private_file FILE CONTENT
write_private_file() {
  (umask 077 && printf '%s\n' "$2" > "$1.new")
  mv -f "$1.new" "$1"
}

# Usage: flag_value NAME FLAGS
flag_value() {
  printf ' %s\n' "$2" | sed -n "s/.* --$1[= ] *\([^ ]*\).*/\1/p"
}

# Usage: redact FLAGS
redact() {
  printf '%s\n' "$1" | sed -E 's/(--[a-z0-9-]*(key|token)[= ])[^- ][^ ]*/\1REDACTED/g; s|//[^/ ]*@|//REDACTED@|g'
}

# Usage: data_directory FLAGS
data_directory() {
  directory=$(flag_value data "$1")
  realpath -m "${directory:-/var/lib/trireme/$role}"
}

# Usage: without_token FLAGS
without_token() {
  printf ' %s\n' "$1" | sed -E 's/ --token(-file)?[= ] *[^ ]*//g; s/ +/ /g; s/^ | $//g'
}

# Usage: sorted_flags FLAGS
# Prints one flag per line. The values of a repeated flag keep their order.
sorted_flags() {
  printf '%s\n' "$1" | sed 's/ --/\n--/g' | sed 's/^\([a-z0-9-]*\)=/\1 /' | sort -s -k 1,1
}

# A server would move to a mistyped address, at which its peers cannot reach it.
check_addresses() {
  has_command ip || return 0
  for address in $(flag_value address "$flags" | tr , ' '); do
    if [ -z "$(ip -o address show to "$address")" ]; then
      fail "$address is not an address of this machine; behind NAT, set it in /etc/trireme/config.yaml instead"
    fi
  done
}

# Sets `current_options` and `new_options`.
plan_options() {
  options_file="/etc/default/trireme-$role"
  # A token on the service's command line would be visible to every user.
  token_file="/etc/trireme/$role-token"
  current_options=$(sed -n "s/$OPTIONS_ASSIGNMENT//p" "$options_file" 2> /dev/null | tail -n 1 | tr -d '\r')
  current_options=${current_options#[\"\']}
  current_options=${current_options%[\"\']}
  current_flags=$(without_token "$current_options")
  if [ -z "$flags" ] || [ "$(sorted_flags "$flags")" = "$(sorted_flags "$current_flags")" ]; then
    flags=$current_flags
  fi
  new_options=$current_options
  if [ "$flags" = "$current_flags" ] && [ -z "$token" ]; then return 0; fi
  case $current_options in
    *[\"\'\\]*) fail "OPTIONS in $options_file has quotes or several lines; edit it there, and omit the flags and the token" ;;
  esac

  new_options=$flags
  current_token_file=$(flag_value token-file "$current_options")
  if [ -z "$token" ] && [ -n "$current_token_file" ]; then token_file=$current_token_file; fi
  if [ -n "$token" ] || [ -e "$token_file" ]; then new_options="${flags:+$flags }--token-file $token_file"; fi
}

# Rejects a change that the user may not have intended.
check_changed_flags() {
  [ "$flags" != "$current_flags" ] || return 0
  check_addresses
  current_data=$(data_directory "$current_flags")
  if [ "$(data_directory "$flags")" != "$current_data" ] && [ -e "$current_data/$role.json" ]; then
    fail "the $role would start without its data in $current_data; pass --data $current_data, or move that directory first"
  fi
  [ -n "$current_flags" ] || return 0
  $reconfigure || fail "$options_file has different flags: $(redact "$current_flags"); to replace all of them, add --reconfigure"
}

# Prints the SHA-256 of each certificate in a PEM file.
certificate_hashes() {
  for certificate in $(tr -d '\r\n' < "$1" | sed 's/-----[A-Z ]*-----/ /g'); do
    echo "$certificate" | base64 -d | sha256sum | cut -d' ' -f1
  done
}

# A machine that has joined a cluster ignores its token. A repeated command is exempt, because the CA can be rotated.
check_token_matches_cluster() {
  data=$(data_directory "$flags")
  [ -n "$token" ] && [ -e "$data/$role.json" ] && [ -e "$data/tls/ca.pem" ] || return 0
  if [ "$flags" = "$current_flags" ] && [ "$token" = "$(cat "$token_file" 2> /dev/null)" ]; then return 0; fi
  ca_hash=$(echo "${token##*.}" | tr -d '[:space:]')
  if ! certificate_hashes "$data/tls/ca.pem" | grep -qxF -e "$ca_hash"; then
    fail "the $role in $data belongs to a cluster with another CA than the token's; to join the token's cluster," \
      "first remove the $role and its data, as the manual's page on uninstalling describes"
  fi
}

configure_service() {
  options_changed=false
  if [ "$new_options" != "$current_options" ]; then
    # shellcheck disable=SC2086
    trireme "$role" $flags --help > /dev/null || fail "the flags are invalid; $options_file is unchanged"
    options_changed=true
  fi

  for secret in token s3-secret-key s3-session-token; do
    if [ -n "$(flag_value "$secret" "$new_options")" ]; then
      log "warning: every user can read --$secret in the OPTIONS of $options_file; move it to a configuration file"
    fi
  done
  if [ -n "$token" ]; then write_private_file "$token_file" "$token"; fi
  if $options_changed; then
    if [ -n "$current_flags" ] && [ "$flags" != "$current_flags" ]; then
      log "replacing the flags $(redact "$current_flags")"
    fi
    write_private_file "$options_file" "$(sed "/$OPTIONS_ASSIGNMENT/d" "$options_file" 2> /dev/null)
OPTIONS=\"$new_options\""
  fi
}

check_nftables() {
  has_command nft || fail 'a node requires nftables; install it, and run this script again'
  nft_version=$(nft --version | cut -d' ' -f2)
  if is_older "${nft_version#v}" "$MIN_NFT"; then
    fail "a node requires nftables $MIN_NFT or later, but found $nft_version; install a newer version, and run this script again"
  fi
}

print_service_warnings() {
  invocation=$(systemctl show --property InvocationID --value "$service")
  journalctl --quiet --output cat "_SYSTEMD_INVOCATION_ID=$invocation" | grep -E ' (WARN|ERROR) |^trireme: |^error' | head -n 5 >&2
}

check_server_keeps_running() {
  started=$(TZ=UTC systemctl show --property ActiveEnterTimestamp --value "$service")
  pid=$(systemctl show --property MainPID --value "$service")
  age=$(($(date +%s) - $(date -d "$started" +%s)))
  if [ "$age" -ge 0 ] && [ "$age" -lt "$SERVER_SETTLE_SECONDS" ]; then sleep $((SERVER_SETTLE_SECONDS - age)); fi
  [ -d "/proc/$pid" ] || fail "$service exited soon after its start; for the cause, run: journalctl -u $service"
}

start_service() {
  service="trireme-$role"
  has_server_data=false
  if [ "$role" = server ] && [ -e "$(data_directory "$flags")/server.json" ]; then has_server_data=true; fi
  systemctl enable --quiet "$service"
  if $options_changed || ! systemctl is-active --quiet "$service"; then
    if ! timeout "$timeout_seconds" systemctl restart "$service"; then
      print_service_warnings
      fail "$service has not started, and keeps retrying; for the cause, run: journalctl -u $service"
    fi
    print_service_warnings
  fi
  if $has_server_data; then check_server_keeps_running; fi
  log "$service is running"
}

# Usage: check_starting_services COMMAND
# Passes a message to COMMAND for each service that fails to start, so that a rolling upgrade can stop at this machine.
check_starting_services() {
  for service in trireme-server trireme-node; do
    case $(systemctl is-active "$service" 2> /dev/null) in
      activating | deactivating) "$1" "$service has not started, and keeps retrying; for the cause, run: journalctl -u $service" ;;
    esac
  done
}

main() {
  # Tracing would print the token.
  set +x
  # Flags are split into words, but are not file name patterns.
  set -f
  umask 022
  PATH="$PATH:$PREFIX/bin:/usr/sbin:/sbin"
  parse_arguments "$@"
  check_host
  find_installation
  select_artifact
  if [ -n "$role" ]; then
    plan_options
    check_changed_flags
    check_token_matches_cluster
  fi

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
    check_starting_services log
  else
    check_starting_services fail
  fi
}

main "$@"
