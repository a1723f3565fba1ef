#!/usr/bin/env bash
# Checks, without running them, that one architecture's artifacts suit Debian 12 and 13, Ubuntu 22.04 and 24.04, and
# RHEL 9. Before you extend a list below, verify that all of those distributions support the new entry.
# Usage: scripts/release/check-portability.sh ARCH ARTIFACTS
set -euo pipefail
artifacts=$(realpath "${2:?usage: check-portability.sh ARCH ARTIFACTS}")
architecture=$1
cd "$(dirname "$0")/../.."
source scripts/release/common.sh
check_architecture "$architecture"

GLIBC_LIBRARIES='lib(c|m)\.so\.6|libdl\.so\.2|libpthread\.so\.0|librt\.so\.1|ld-linux-(x86-64\.so\.2|aarch64\.so\.1)'
declare -A INTERPRETERS=([amd64]=/lib64/ld-linux-x86-64.so.2 [arm64]=/lib/ld-linux-aarch64.so.1)
COMMON_PACKAGES='nftables|ca-certificates|coreutils|e2fsprogs|wireguard-tools'
DEB_PACKAGES="$COMMON_PACKAGES|libc6 \(>= $MIN_GLIBC\)|iproute2|git|nfs-common|open-iscsi|openssh-client"
RPM_PACKAGES="$COMMON_PACKAGES|glibc >= $MIN_GLIBC|/bin/sh|iproute|git-core|nfs-utils|iscsi-initiator-utils|openssh-clients"
# RHEL 9 has RPM 4.16.
RPM_FEATURES='rpmlib\((CompressedFileNames|FileDigests|PayloadFilesHavePrefix|PayloadIsZstd)\) .*'
# Ubuntu 22.04 has systemd 249.
UNIT_DIRECTIVES='Type=(notify|oneshot)|(After|Delegate|Description|Documentation|EnvironmentFile|ExecStart|KillMode'
UNIT_DIRECTIVES+='|LimitNOFILE|OOMScoreAdjust|PartOf|RemainAfterExit|RequiresMountsFor|Restart|RestartSec'
UNIT_DIRECTIVES+='|StartLimitIntervalSec|SuccessExitStatus|TasksMax|TimeoutStartSec|TimeoutStopSec|WantedBy|Wants)=.*'

deb="$artifacts/trireme_${VERSION}_$architecture.deb"
rpm="$artifacts/trireme-$VERSION-1.${MACHINE_TYPES[$architecture]}.rpm"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root="$work/root"
problems="$work/problems"

# Usage: allow_only SUBJECT PATTERN
# Records each input line that does not match. Empty input is also a problem, because nothing was checked.
allow_only() {
  local lines
  lines=$(cat)
  { grep -vxE "$2" <<< "${lines:-none found}" || true; } | sed "s|^|unsupported $1: |" >> "$problems"
}

check_binary() {
  local file="$root/usr/bin/$1"
  local minor_versions
  minor_versions=$(seq -s '|' 0 "${MIN_GLIBC#2.}")
  readelf --program-headers "$file" | sed -n 's/.*interpreter: \(.*\)]/\1/p' \
    | allow_only "interpreter of $1" "${INTERPRETERS[$architecture]}"
  readelf --dynamic "$file" | sed -nE 's/.*\((NEEDED|RPATH|RUNPATH)\).*\[(.*)]/\2/p' \
    | allow_only "library or search path of $1" "$GLIBC_LIBRARIES"
  readelf --version-info --wide "$file" | sed -n 's/.*Name: \([^ ]*\) *Flags:.*/\1/p' \
    | allow_only "symbol version in $1" "GLIBC_2\.($minor_versions)(\.[0-9]+)?"
}

check_deb() {
  ar t "$deb" | allow_only 'member of the .deb' 'debian-binary|(control|data)\.tar\.(gz|xz|zst)'
  dpkg-deb --field "$deb" Architecture | allow_only 'architecture of the .deb' "$architecture"
  dpkg-deb --field "$deb" Pre-Depends Depends Recommends Suggests | sed 's/^[^ ]* //; s/, /\n/g' \
    | allow_only 'dependency of the .deb' "$DEB_PACKAGES"
  find "$root" ! -type d -printf '/%P\n' | allow_only 'path in the .deb' '/(usr/bin|usr/share|lib/systemd/system)/.*'
}

query_rpm() {
  rpm --dbpath "$work/rpm-database" --query --package "$rpm" "$@"
}

check_rpm() {
  query_rpm --queryformat '%{OS} %{ARCH}' | allow_only 'platform of the .rpm' "linux ${MACHINE_TYPES[$architecture]}"
  query_rpm --queryformat '%{PAYLOADCOMPRESSOR}' | allow_only 'compression of the .rpm' 'gzip|zstd'
  # 8 is SHA-256.
  query_rpm --queryformat '%{FILEDIGESTALGO}' | allow_only 'digest algorithm of the .rpm' 8
  query_rpm --requires --recommends --suggests | allow_only 'dependency of the .rpm' "$RPM_PACKAGES|$RPM_FEATURES"
  # Owning a system directory, such as /usr/bin, would conflict with the package "filesystem".
  query_rpm --list | allow_only 'path in the .rpm' '/(etc|usr/bin|usr/share|usr/lib/systemd/system)/.*trireme.*'
}

# All three formats have the same binaries and unit directives.
dpkg-deb --extract "$deb" "$root"
for program in "${PROGRAMS[@]}"; do check_binary "$program"; done
grep -h '^[A-Za-z]' "$root"/lib/systemd/system/* | allow_only 'unit directive' "$UNIT_DIRECTIVES"
check_deb
check_rpm

if [ -s "$problems" ]; then
  cat "$problems" >&2
  fail "the $architecture artifacts are not portable"
fi
echo "check-portability: the $architecture artifacts passed"
