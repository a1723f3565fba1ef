#!/usr/bin/env bash
# Downloads the VM for tests/e2e/tests/e2e_kernel from Debian into ~/.cache/trireme/peers/kernel and prints that
# path. guest/ contains the stock kernel's modules and the AppArmor and NFS tools; emulator/ contains QEMU. Packages
# are unpacked, not installed, so the host's kernel and services are unaffected. Skips the download if the directory
# exists.
set -euo pipefail
home="${TRIREME_PEERS:-$HOME/.cache/trireme/peers}/kernel"

# Usage: unpack DIRECTORY PACKAGE...
unpack() {
  local directory=$1 package; shift
  mkdir -p "$directory" packages
  (cd packages && apt-get download -qq -o APT::Sandbox::User=root "$@" >&2)
  for package in packages/*.deb; do dpkg -x "$package" "$directory"; done
  rm -r packages
}

# Prints the given packages and those of their dependencies that are not installed.
with_missing() {
  { printf '%s\n' "$@"; apt-get install --simulate --no-install-recommends "$@" | awk '$1 == "Inst" { print $2 }'; } | sort -u
}

if [ ! -d "$home" ]; then
  echo 'kernel: downloading Linux, QEMU, AppArmor and NFS from Debian' >&2
  rm -rf "$home.new" && mkdir -p "$home.new" && cd "$home.new"
  image=$(apt-cache depends linux-image-cloud-amd64 | awk '$1 == "Depends:" { print $2; exit }')
  # shellcheck disable=SC2046
  unpack guest "$image" $(with_missing apparmor nfs-common nfs-kernel-server)
  # shellcheck disable=SC2046
  unpack emulator $(with_missing qemu-system-x86 qemu-system-common qemu-system-data seabios)
  mv guest/boot/vmlinuz-* vmlinuz
  rm -rf guest/boot guest/usr/share/{doc,locale,man}
  busybox depmod -b guest "${image#linux-image-}"
  mv "$home.new" "$home"
fi
echo "$home"
