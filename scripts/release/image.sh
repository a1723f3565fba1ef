#!/usr/bin/env bash
# Assembles one architecture's simulator image as a Docker archive, without a container engine. Also archives the
# sources of the image's Debian packages, which their licences require to be offered with it.
# Usage: scripts/release/image.sh ARCH TREE OUTPUT
# TREE has the binaries and their licences, as assemble.sh stages them.
set -euo pipefail
output=$(realpath "${3:?usage: image.sh ARCH TREE OUTPUT}")
architecture=$1
tree=$(realpath "$2")
cd "$(dirname "$0")/../.."
source scripts/release/common.sh
source scripts/release/downloads.sh
check_architecture "$architecture"

# Only an architecture that is listed here gets an image.
declare -A HELM_PACKAGES=(
  [amd64]='3ffe57d53a8e727ac8c896efad0c2cd334bda2aa9d79332a0b63beccbbff693b linux-64/kubernetes-helm-4.2.0-h519d9b9_0'
)
DEBIAN_PACKAGES=(
  libc6
  # CI runners call sh, grep, id, tail and tar.
  busybox
  # `helm dependency build` downloads charts over HTTPS.
  ca-certificates
  # GitHub runs the actions of a container job with its own Node.js, which links these. gcc-12-base has their licence.
  libstdc++6 libgcc-s1 gcc-12-base
)
# The UID that owns the workspace on GitHub's hosted runners.
USER_ID=1001
HOME_DIRECTORY=/home/trireme

if [ -z "${HELM_PACKAGES[$architecture]:-}" ]; then
  echo "image: skipped for $architecture, because no Helm package is pinned for it"
  exit
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root="$work/root"
name="trireme-$VERSION-linux-$architecture-image"

add_debian_packages() {
  local package
  private_apt "$architecture" apt-get -qq update
  private_apt "$architecture" apt-get -qq download "${DEBIAN_PACKAGES[@]}"
  for package in ./*.deb; do
    unpack_deb "$package" "$root"
  done
  rm -r "$root"/usr/{lib/*/gconv,sbin,share/{gcc,gdb,initramfs-tools,lintian,man}}

  # The copyright files refer to these texts.
  cp -r /usr/share/common-licenses "$root/usr/share"
  cat "$root"/usr/share/ca-certificates/mozilla/*.crt > "$root/etc/ssl/certs/ca-certificates.crt"
  # GitHub's runner reads this file to select its Node.js.
  cp /etc/os-release "$root/etc"
}

# Archives the sources of exactly the versions that add_debian_packages has downloaded.
archive_debian_sources() {
  local source_lists=(-o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=-)
  local sources package
  sources=$(for package in ./*.deb; do
    dpkg-deb --show --showformat '${source:Package}=${source:Version}\n' "$package"
  done | sort -u)

  # The host's apt configuration may have no deb-src entries.
  private_apt "$architecture" apt-cache madison "${DEBIAN_PACKAGES[@]}" \
    | awk '{ sub("/", " ", $6); print "deb-src", $5, $6 }' | sort -u > sources.list
  mkdir "$name-source"
  (
    cd "$name-source"
    private_apt "$architecture" apt-get -qq "${source_lists[@]}" update
    # shellcheck disable=SC2086
    private_apt "$architecture" apt-get -qq "${source_lists[@]}" source --download-only $sources > /dev/null
    rm -r apt
  )
  create_archive "$work/$name-source" "$output/$name-source.tar.gz"
}

link_busybox_applets() {
  local applet
  # The image's BusyBox may be for another architecture, so the host's build lists the applets.
  mkdir host
  (cd host && unpack_debian_packages "$HOST_ARCHITECTURE" . busybox)
  for applet in $(host/bin/busybox --list); do
    ln -s busybox "$root/bin/$applet"
  done
  # Scripts name this path in their first line.
  install -d "$root/usr/bin"
  ln -s ../../bin/busybox "$root/usr/bin/env"
}

add_helm() {
  local sum package
  read -r sum package <<< "${HELM_PACKAGES[$architecture]}"
  unpack_conda_package "$sum" "$package" bin/helm info/licenses/license-files
  install -m 755 -t "$root/usr/bin" bin/helm
  # The licences of Helm and of the Go modules that it links.
  cp -r --no-preserve=mode info/licenses/license-files "$root/usr/share/licenses/helm"
}

add_trireme() {
  install -m 755 -t "$root/usr/bin" "$tree"/usr/bin/trireme{,-simulate}
  install -D -m 644 -t "$root/usr/share/licenses/trireme" "$tree"/usr/share/licenses/trireme/*
}

add_user() {
  printf '%s\n' 'root:x:0:0:root:/root:/bin/sh' "trireme:x:$USER_ID:$USER_ID::$HOME_DIRECTORY:/bin/sh" > "$root/etc/passwd"
  printf '%s\n' 'root:x:0:' "trireme:x:$USER_ID:" > "$root/etc/group"
  # Every UID may write to these, because `docker run --user` keeps the image's HOME and working directory.
  install -d -m 1777 "$root"{/tmp,/work,"$HOME_DIRECTORY"}
}

# Usage: print_config LAYER_SHA256
# The image has no entry point, because GitLab would pass its shell command to it as arguments.
print_config() {
  jq --null-input --arg architecture "$architecture" --arg version "$VERSION" --arg layer "sha256:$1" \
    --arg user "$USER_ID:$USER_ID" --arg home "$HOME_DIRECTORY" '{
      architecture: $architecture,
      os: "linux",
      created: (env.SOURCE_DATE_EPOCH | tonumber | todate),
      config: {
        User: $user,
        Env: ["PATH=/usr/bin:/bin", "HOME=\($home)"],
        WorkingDir: "/work",
        Cmd: ["trireme", "simulate", "--help"],
        Labels: {"org.opencontainers.image.title": "trireme", "org.opencontainers.image.version": $version}
      },
      rootfs: {type: "layers", diff_ids: [$layer]},
      history: [{created_by: "scripts/release/image.sh"}]
    }'
}

# Writes the format of `docker save`. Only the layer is compressed: Debian 12's podman and skopeo reject a gzipped archive.
write_image() {
  local layer_sum
  reproducible_tar --directory "$root" . > layer.tar
  layer_sum=$(sha256sum layer.tar | cut -d' ' -f1)
  gzip --no-name layer.tar

  print_config "$layer_sum" > config.json
  jq --null-input --arg tag "trireme:$VERSION" '[{Config: "config.json", RepoTags: [$tag], Layers: ["layer.tar.gz"]}]' \
    > manifest.json
  reproducible_tar manifest.json config.json layer.tar.gz > "$output/$name.tar"
}

cd "$work"
add_debian_packages
archive_debian_sources
link_busybox_applets
add_trireme
add_helm
add_user
write_image
