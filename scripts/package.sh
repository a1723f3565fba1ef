#!/usr/bin/env bash
# Builds a Debian package from the release binaries, systemd units, shell completions and man pages.
# Usage: scripts/package.sh [DIRECTORY [BINARIES]]
# BINARIES is the directory of the binaries to package. The default is that of the release profile.
set -euo pipefail
cd "$(dirname "$0")/.."
built=${2:-${CARGO_TARGET_DIR:-$HOME/.cache/trireme/target}/release}
target=$(realpath -m "${1:-$built/..}")
[ -x "$built/trireme" ] && [ -x "$built/simulation" ] || { echo "package: $built lacks the binaries: run make simulator" >&2; exit 1; }

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
root="$scratch/root"
install -d "$root/DEBIAN" "$root/usr/share/man/man1" "$root/usr/share/doc/trireme" \
  "$root/usr/share/bash-completion/completions" "$root/usr/share/zsh/vendor-completions" \
  "$root/usr/share/fish/vendor_completions.d"
install -D -m 755 -t "$root/usr/bin" "$built"/trireme{,-shim,-proxy}
install -s -m 755 "$built/simulation" "$root/usr/bin/trireme-simulate"
install -D -m 644 -t "$root/lib/systemd/system" packaging/*.service
install -d "$root/etc/trireme"
install -d -m 700 "$root/etc/trireme/config.yaml.d"
install -d "$root/etc/default"
install -D -m 644 -t "$root/usr/share/trireme/defaults" packaging/*.default
install -m 644 LICENSE "$root/usr/share/doc/trireme/copyright"
install -m 644 -t "$root/usr/share/doc/trireme" README.md ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md SECURITY.md
find docs -type f -exec install -D -m 644 {} "$root/usr/share/doc/trireme/{}" \;
install -D -m 644 -t "$root/usr/share/trireme" packaging/monitoring/*
"$built/trireme" completions bash > "$root/usr/share/bash-completion/completions/trireme"
"$built/trireme" completions zsh > "$root/usr/share/zsh/vendor-completions/_trireme"
"$built/trireme" completions fish > "$root/usr/share/fish/vendor_completions.d/trireme.fish"
"$built/trireme" manual "$root/usr/share/man/man1"
gzip -9n "$root"/usr/share/man/man1/*
install -m 755 -t "$root/DEBIAN" packaging/postinst packaging/prerm packaging/postrm

version=$("$built/trireme" --version | cut -d' ' -f2)
architecture=$(dpkg --print-architecture)
# dpkg-shlibdeps must run inside a source package.
mkdir "$scratch/debian"
printf 'Source: trireme\n\nPackage: trireme\nArchitecture: any\n' > "$scratch/debian/control"
depends=$(cd "$scratch" && dpkg-shlibdeps -O -e"$root/usr/bin/trireme" 2>/dev/null | sed 's/^shlibs:Depends=//')
sed -e "s/VERSION/$version/; s/ARCHITECTURE/$architecture/; s/SIZE/$(du -sk "$root/usr" | cut -f1)/" \
  -e "s/DEPENDS/$depends/" packaging/control > "$root/DEBIAN/control"
file="$target/trireme_${version}_$architecture.deb"
mkdir -p "$target"
dpkg-deb --root-owner-group -Zxz -z1 --build "$root" "$file" > /dev/null
echo "package: built $file; install it with: sudo apt-get install $file"
