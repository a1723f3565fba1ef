#!/usr/bin/env bash
# Downloads the VM for tests/e2e/tests/e2e/kernel from Debian into $TRIREME_PEERS, once, and prints its directory.
# guest/ contains the stock kernel's modules and the tools that run in the VM; emulator/ contains QEMU. Packages are
# unpacked, not installed, so the host's kernel and services are unaffected.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/release/downloads.sh
directory="$PEERS/kernel-amd64"
GUEST_PACKAGES=(apparmor nfs-common nfs-kernel-server rpcbind libtirpc-common netbase wireguard-tools e2fsprogs xfsprogs
  open-iscsi tgt lvm2)

download_kernel() {
  local image
  private_apt amd64 apt-get -qq update
  image=$(private_apt amd64 apt-cache depends linux-image-cloud-amd64 | awk '$1 == "Depends:" && /linux-image-/ { print $2 }')
  unpack_debian_packages amd64 guest "$image"
  mv guest/boot/vmlinuz-* vmlinuz
  rm -r guest/boot

  # Debian 13 has the modules in /usr/lib, and BusyBox looks for them in /lib.
  if [ -d guest/usr/lib/modules ]; then
    mkdir -p guest/lib
    mv guest/usr/lib/modules guest/lib
  fi
  busybox depmod -b guest "${image#linux-image-}"
}

download_vm() {
  echo 'kernel: downloading Linux, QEMU and the tools of the guest from Debian'
  download_kernel
  unpack_with_missing_dependencies guest "${GUEST_PACKAGES[@]}"
  echo "${GUEST_PACKAGES[*]}" > packages
  rm -rf guest/usr/share/{doc,locale,man}
  unpack_with_missing_dependencies emulator qemu-system-x86 qemu-system-common qemu-system-data seabios
}

[ "$(cat "$directory/packages" 2> /dev/null)" = "${GUEST_PACKAGES[*]}" ] || rm -rf "$directory"
create_once "$directory" download_vm >&2
echo "$directory"
