//! Resolves the symlinks of the image in mount destinations. libcontainer cannot create a mount point behind a dangling
//! symlink, such as `/var/run` in an image without `/run`, and runc can.

use std::path::{Component, Path, PathBuf};

use serde_json::Value;

/// The kernel's limit on the symlinks in one path.
const MAX_SYMLINKS: usize = 40;

/// Replaces the destination of each mount in a bundle's configuration with the path that it leads to in `rootfs`.
pub(crate) fn resolve_all(config: &mut Value, rootfs: &Path) {
    let Some(mounts) = config["mounts"].as_array_mut() else {
        return;
    };
    let mut mounted = Vec::new();
    let mut redirected = Vec::new();
    for (index, mount) in mounts.iter_mut().enumerate() {
        let given = destination(mount).to_owned();
        let resolved = resolve(rootfs, &given, &mounted).unwrap_or(given.clone());
        if let Some(path) = resolved.to_str().filter(|_| resolved != given) {
            mount["destination"] = path.into();
            redirected.push(index);
        }
        mounted.push(resolved);
    }

    // A symlink can lead below a later mount, which would hide the volume.
    for index in redirected.into_iter().rev() {
        let path = destination(&mounts[index]).to_owned();
        let is_parent =
            |mount: &Value| path != destination(mount) && path.starts_with(destination(mount));
        if let Some(offset) = mounts[index..].iter().rposition(is_parent) {
            mounts[index..=index + offset].rotate_left(1);
        }
    }
}

fn destination(mount: &Value) -> &Path {
    Path::new(mount["destination"].as_str().unwrap_or_default())
}

/// Returns the directory of the host that has a path of the container, which is `rootfs` or the source of a writable bind
/// mount, and the path within that directory. Call it after [`resolve_all`].
pub(crate) fn locate(config: &Value, rootfs: &Path, path: &Path) -> Option<(PathBuf, PathBuf)> {
    let mounts = config["mounts"].as_array()?;
    let mounted: Vec<PathBuf> = mounts
        .iter()
        .map(|mount| destination(mount).to_owned())
        .collect();
    let path = resolve(rootfs, path, &mounted)?;
    let Some(mount) = mounts
        .iter()
        .rfind(|mount| path.starts_with(destination(mount)))
    else {
        return Some((rootfs.to_owned(), path));
    };

    let has_option = |name: &str| {
        mount["options"]
            .as_array()
            .is_some_and(|options| options.iter().any(|option| option == name))
    };
    let is_writable_bind =
        (has_option("bind") || has_option("rbind")) && !has_option("ro") && !has_option("rro");
    let source = mount["source"].as_str().filter(|_| is_writable_bind)?;
    let within = path.strip_prefix(destination(mount)).ok()?;
    Some((PathBuf::from(source), Path::new("/").join(within)))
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

        let mut config =
            json!({"mounts": [{"destination": "/var/run/data"}, {"destination": "/run"}]});
        resolve_all(&mut config, rootfs.path());
        assert_eq!(
            config["mounts"],
            json!([{"destination": "/run"}, {"destination": "/run/data"}])
        );
    }
}
