#!/usr/bin/env bash
# Fetches what tests/e2e/tests/e2e_kernel boots, from Debian, into ~/.cache/trireme/peers/kernel, and prints that folder: the stock
# kernel with the tools of AppArmor and NFS in guest/, the emulator in emulator/. All is unpacked and nothing installed: this machine
# keeps its kernel, and gets no service. Does nothing where it is there already.
set -euo pipefail
home="${TRIREME_PEERS:-$HOME/.cache/trireme/peers}/kernel"

# unpack FOLDER PACKAGE...
unpack() {
  local folder=$1 package; shift
  mkdir -p "$folder" packages
  (cd packages && apt-get download -qq -o APT::Sandbox::User=root "$@" >&2)
  for package in packages/*.deb; do dpkg -x "$package" "$folder"; done
  rm -r packages
}

# The packages, and those that they need and this machine lacks.
with_missing() {
  { printf '%s\n' "$@"; apt-get install --simulate --no-install-recommends "$@" | awk '$1 == "Inst" { print $2 }'; } | sort -u
}

if [ ! -d "$home" ]; then
  echo 'kernel: Linux, qemu, AppArmor and NFS from Debian' >&2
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
