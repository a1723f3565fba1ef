#!/usr/bin/env bash
# Builds the guest's `disk` and `initramfs` in OUT from the PROGRAMs and the files that scripts/kernel.sh downloaded
# into HOME.
# Usage: disk.sh HOME OUT PROGRAM...
set -euo pipefail
here=$(dirname "$(realpath "$0")")
home=$1 out=$2; shift 2

# The initramfs contains just enough to mount the disk.
mkdir -p "$out"/first/{bin,dev,disk}
cp /bin/busybox "$out/first/bin/"
for module in virtio_ring virtio virtio_pci_modern_dev virtio_pci_legacy_dev virtio_pci virtio_blk; do
  # Depending on the kernel's version, a module is compressed or built in.
  find "$home/guest/lib/modules" -name "$module.ko*" -exec cp {} "$out/first/" \; -printf '/bin/busybox insmod /%f\n'
done > "$out/modules"
cat > "$out/first/init" <<END
#!/bin/busybox sh
$(cat "$out/modules")
/bin/busybox mount -t devtmpfs dev /dev
/bin/busybox mount -t ext4 /dev/vda /disk
exec /bin/busybox switch_root /disk /init
END
chmod +x "$out/first/init"
(cd "$out/first" && find . | busybox cpio -o -H newc > ../initramfs 2>/dev/null)

root=$out/root
cp -a "$home/guest" "$root"
mkdir -p "$root"/{bin,sbin,dev,proc,sys,run,tmp,root,usr/local/bin,etc/selinux/test/contexts}
cp /bin/busybox "$(command -v flock)" "$root/bin/"
ln -s busybox "$root/bin/sh"
ln -s ../bin/busybox "$root/sbin/modprobe"
guest_programs() {
  PATH=$root/usr/bin:$root/usr/sbin:$root/sbin command -v "$@"
}
mapfile -t local_tools < <(command -v nft ip tc blkid mount; guest_programs wg resize2fs mkfs.ext4 mkfs.xfs)
mapfile -t guest_tools < <(guest_programs apparmor_parser mount.nfs rpc.statd rpcbind exportfs rpc.mountd rpc.nfsd \
  iscsiadm iscsid lvm)
cp "$@" "${local_tools[@]}" "$root/usr/local/bin/"
cp "$here/init" "$root/"
libraries=$root/lib/x86_64-linux-gnu:$root/usr/lib/x86_64-linux-gnu
# ldd fails if one of the programs is linked statically.
{ LD_LIBRARY_PATH=$libraries ldd "$root"/usr/local/bin/* "${guest_tools[@]}" || true; } \
  | grep -P '^\t' | grep -oP '/\S+' | grep -v "^$root/" | sort -u | xargs cp --dereference --parents --target-directory "$root"
{ printf '(category %s)\n' c{0..1023}; echo '(categoryorder (' c{0..1023} '))'; } > "$out/categories.cil"
secilc --output "$root/etc/selinux/test/policy" --filecontext /dev/null "$here/policy.cil" "$out/categories.cil"
mke2fs -q -t ext4 -O ^has_journal -d "$root" "$out/disk" 8G >/dev/null
rm -r "$root" "$out"/{first,modules,categories.cil}
