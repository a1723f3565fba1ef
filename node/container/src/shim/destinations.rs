//! Resolves the symlinks of the image in mount destinations. libcontainer cannot create a mount point behind a dangling
//! symlink, such as `/var/run` in an image without `/run`, and runc can.

use std::path::{Component, Path, PathBuf};

use serde_json::Value;

/// The kernel's limit on the symlinks in one path.
const MAX_SYMLINKS: usize = 40;

/// Replaces the destination of each mount in a bundle's configuration with the path that it leads to in `rootfs`.
pub(crate) fn resolve_all(config: &mut Value, rootfs: &Path) {
    let mut mounted = Vec::new();
    for mount in config["mounts"].as_array_mut().into_iter().flatten() {
        let destination = Path::new(mount["destination"].as_str().unwrap_or_default());
        let resolved = resolve(rootfs, destination, &mounted).unwrap_or(destination.to_owned());
        if let Some(path) = resolved.to_str() {
            mount["destination"] = path.into();
        }
        mounted.push(resolved);
    }
}

/// Follows the symlinks in `path` as if `rootfs` were the root. Returns `None` for a loop, and for a path that enters one
/// of the earlier mounts, whose content is not in `rootfs`, and leaves it again.
fn resolve(rootfs: &Path, path: &Path, mounted: &[PathBuf]) -> Option<PathBuf> {
    let mut resolved = PathBuf::from("/");
    let mut rest = path.to_owned();
    let mut symlinks = 0;
    loop {
        let mut components = rest.components();
        let Some(component) = components.next() else {
            return Some(resolved);
        };
        let mut next = components.as_path().to_owned();
        let is_covered = mounted.iter().any(|mount| resolved.starts_with(mount));

        match component {
            Component::RootDir => resolved = PathBuf::from("/"),
            Component::ParentDir if is_covered => return None,
            Component::ParentDir => drop(resolved.pop()),
            Component::Normal(name) => {
                resolved.push(name);
                let in_image = rootfs.join(resolved.strip_prefix("/").ok()?);
                if !is_covered && let Ok(target) = in_image.read_link() {
                    symlinks += 1;
                    resolved.pop();
                    next = target.join(next);
                }
            }
            Component::CurDir | Component::Prefix(_) => {}
        }
        if symlinks > MAX_SYMLINKS {
            return None;
        }
        rest = next;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn symlinks_resolve_within_the_image_unless_a_mount_covers_them() {
        let rootfs = tempfile::tempdir().expect("directory");
        for (link, target) in [
            ("var/run", "/run"),
            ("etc/resolv.conf", "../run/resolve/stub.conf"),
            ("opt/up", "../../../../etc"),
            ("opt/loop", "loop"),
            ("data/link", "/elsewhere"),
        ] {
            let link = rootfs.path().join(link);
            std::fs::create_dir_all(link.parent().expect("parent")).expect("directory");
            std::os::unix::fs::symlink(target, link).expect("link");
        }
        let cases = [
            ("/var/run/secrets", "/run/secrets"),
            ("/etc/resolv.conf", "/run/resolve/stub.conf"),
            ("/opt/up/hosts", "/etc/hosts"),
            ("/opt/loop/file", "/opt/loop/file"),
            ("/data", "/data"),
            ("/data/link", "/data/link"),
        ];

        let mut config = json!({"mounts": cases.map(|(given, _)| json!({"destination": given}))});
        resolve_all(&mut config, rootfs.path());
        let expected = cases.map(|(_, resolved)| json!({"destination": resolved}));
        assert_eq!(config["mounts"], json!(expected));
    }
}
