//! Container Device Interface (CDI): resolves device names such as `example.com/card=first` to container edits, using
//! the spec files on the host.

use super::ContainerEdits;
use crate::host::kubelet_dir;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use trireme_container::{Device, Hook, Mount, MountSource, Propagation};
use trireme_image::RunDevice;
use trireme_model::schema;

/// The CDI spec directories: `/var/run/cdi` for specs that device drivers generate, and `/etc/cdi` for specs that
/// distribution packages install. If both define a device, the first directory takes precedence.
pub(crate) const DIRECTORIES: [&str; 2] = ["/var/run/cdi", "/etc/cdi"];
/// Size limit of a CDI spec file. The largest spec files, which describe GPUs, are tens of kilobytes in size.
const FILE_MAX_BYTES: u64 = 4 << 20;

/// The supported `containerEdits` fields. If a CDI spec uses any other field, the container fails to start.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Edits {
    env: Option<Vec<String>>,
    device_nodes: Option<Vec<Node>>,
    mounts: Option<Vec<CdiMount>>,
    hooks: Option<Vec<Hook>>,
    additional_gids: Option<Vec<u32>>,
}

/// A device node. Its major and minor numbers, owner and mode are taken from the host's device node.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Node {
    path: String,
    host_path: Option<String>,
    permissions: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CdiMount {
    host_path: String,
    container_path: PathBuf,
    r#type: Option<String>,
    options: Option<Vec<String>>,
}

fn read(file: &Path) -> Result<Value, String> {
    if file.metadata().is_ok_and(|it| it.len() > FILE_MAX_BYTES) {
        return Err(format!("the file exceeds {FILE_MAX_BYTES} bytes"));
    }
    let bytes = std::fs::read(file).map_err(|error| error.to_string())?;
    let (_, document) = schema::parse_documents(&bytes)
        .pop()
        .ok_or("the file is empty")?;
    Ok(document.map_err(|status| status.message)?.0)
}

/// Looks up the CDI device names in `resolved.named` in the spec files of `directories`, and adds each device's
/// container edits to `resolved`. `data` is the node's data directory.
pub(crate) fn resolve(
    resolved: &mut ContainerEdits,
    directories: &[impl AsRef<Path>],
    data: &Path,
) -> Result<(), String> {
    let names: BTreeSet<String> = resolved.named.drain(..).collect();
    if names.is_empty() {
        return Ok(());
    }
    let (files, read_error) = read_specs(directories);
    let mut used = BTreeSet::new();
    for name in &names {
        let (kind, device_name) = name.split_once('=').unwrap_or_default();
        let of_kind = files.iter().filter(|(_, content)| content["kind"] == kind);
        let mut found = of_kind.filter_map(|(path, content)| {
            let device = content["devices"]
                .as_array()?
                .iter()
                .find(|it| it["name"] == device_name)?;
            Some((path, content, device))
        });
        let (path, content, device) = found.next().ok_or_else(|| {
            let spec_dirs = DIRECTORIES.join(" or ");
            format!("unresolvable CDI device {name}: not defined by any spec file in {spec_dirs}{read_error}")
        })?;
        let failed = |cause| format!("CDI device {name} in {}: {cause}", path.display());
        if let Some((other, ..)) = found.next().filter(|it| it.0.parent() == path.parent()) {
            return Err(failed(format!("also defined in {}", other.display())));
        }

        // Apply the device's own `containerEdits`. The top-level `containerEdits` of its CDI spec file are applied
        // first, but only once per file.
        for owner in used
            .insert(path)
            .then_some(content)
            .into_iter()
            .chain([device])
        {
            apply_edits(resolved, &owner["containerEdits"], data).map_err(failed)?;
        }
    }
    Ok(())
}

/// Applies a `containerEdits` object. On a conflicting name or path, the later edit wins.
fn apply_edits(resolved: &mut ContainerEdits, edits: &Value, data: &Path) -> Result<(), String> {
    let edits = Option::<Edits>::deserialize(edits).map_err(|error| error.to_string())?;
    let edits = edits.unwrap_or_default();
    let non_empty = |text: Option<String>| text.filter(|it| !it.is_empty());
    for variable in edits.env.unwrap_or_default() {
        let (name, value) = variable.split_once('=').ok_or_else(|| {
            format!("environment variable {variable:?} is not in NAME=value format")
        })?;
        resolved
            .environment
            .insert(name.to_owned(), value.to_owned());
    }

    for node in edits.device_nodes.unwrap_or_default() {
        let container_path = PathBuf::from(&node.path);
        resolved
            .nodes
            .retain(|it| it.container_path != container_path);
        resolved.nodes.push(Device {
            container_path,
            host_path: non_empty(node.host_path).unwrap_or(node.path).into(),
            permissions: non_empty(node.permissions).unwrap_or_else(|| "rwm".to_owned()),
        });
    }

    for mount in edits.mounts.unwrap_or_default() {
        if let Some(other) = non_empty(mount.r#type).filter(|it| it != "bind" && it != "none") {
            return Err(format!(
                "unsupported mount type {other:?}: only bind mounts are supported"
            ));
        }
        let has = |option: &str| mount.options.iter().flatten().any(|it| it == option);
        resolved
            .mounts
            .retain(|it| it.destination != mount.container_path);
        resolved.mounts.push(Mount {
            destination: mount.container_path,
            source: MountSource::Bind {
                path: kubelet_dir::host_path(data, &mount.host_path),
                sub_path: None,
            },
            read_only: has("ro") || has("rro"),
            recursive_read_only: has("rro"),
            propagation: match has("slave") || has("rslave") {
                true => Propagation::HostToContainer,
                false => Propagation::None,
            },
        });
    }

    for hook in edits.hooks.unwrap_or_default() {
        if !Hook::STEPS.contains(&hook.hook_name.as_str()) {
            return Err(format!(
                "unsupported hook {:?}: supported hooks are {}",
                hook.hook_name,
                Hook::STEPS.join(", ")
            ));
        }
        resolved.hooks.push(hook);
    }

    // Add the CDI device's supplementary groups to the container, except for the root group (GID 0).
    let groups = edits.additional_gids.into_iter().flatten();
    resolved.groups.extend(groups.filter(|group| *group != 0));
    Ok(())
}

/// Returns the spec files and their content, and a message about a file that cannot be read.
fn read_specs(directories: &[impl AsRef<Path>]) -> (Vec<(PathBuf, Value)>, String) {
    let mut files = Vec::new();
    let mut read_error = String::new();
    let entries = directories
        .iter()
        .flat_map(std::fs::read_dir)
        .flatten()
        .flatten();
    for path in entries.map(|entry| entry.path()) {
        if path
            .extension()
            .is_some_and(|it| it == "json" || it == "yaml")
        {
            match read(&path) {
                Ok(content) => files.push((path, content)),
                Err(cause) => read_error = format!("; {} cannot be read: {cause}", path.display()),
            }
        }
    }
    (files, read_error)
}

/// Returns the container edits for the devices of a Dockerfile's `RUN --device`. Unless `is_allowed`, only devices with
/// BuildKit's `autoallow` annotation can be used.
pub fn build_step_edits(
    requests: &[RunDevice],
    is_allowed: bool,
) -> std::io::Result<ContainerEdits> {
    let mut edits = ContainerEdits::default();
    for request in requests {
        edits
            .named
            .extend(select(request, is_allowed, &DIRECTORIES).map_err(std::io::Error::other)?);
    }
    resolve(
        &mut edits,
        &DIRECTORIES,
        Path::new(kubelet_dir::KUBELET_DIR),
    )
    .map_err(std::io::Error::other)?;
    Ok(edits)
}

/// Returns the full names of the devices that a build step requests.
fn select(
    request: &RunDevice,
    is_allowed: bool,
    directories: &[impl AsRef<Path>],
) -> Result<Vec<String>, String> {
    let (files, read_error) = read_specs(directories);
    let mut names = Vec::new();
    for (_, spec) in &files {
        let kind = spec["kind"].as_str().unwrap_or_default();
        for device in spec["devices"].as_array().into_iter().flatten() {
            let annotation = |key: &str| {
                [device, spec].into_iter().find_map(|it| {
                    it["annotations"].get(format!("org.mobyproject.buildkit.device.{key}"))
                })
            };
            let name = format!("{kind}={}", device["name"].as_str().unwrap_or_default());
            let is_selected = request.name == name
                || request.name.strip_suffix("=*") == Some(kind)
                || (request.name == kind && names.is_empty())
                || annotation("class").is_some_and(|class| *class == request.name);
            if is_selected
                && !is_allowed
                && !annotation("autoallow").is_some_and(|it| it == true || it == "true")
            {
                return Err(format!("--device={name} requires --allow device"));
            }
            names.extend(is_selected.then_some(name));
        }
    }

    if names.is_empty() && request.required {
        return Err(format!(
            "the required CDI device {} is not defined in {}{read_error}",
            request.name,
            DIRECTORIES.join(" or ")
        ));
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CARDS: &str = "cdiVersion: 0.7.0
kind: example.com/card
containerEdits: {env: [FROM=all], hooks: [{hookName: createContainer, path: /bin/true}]}
devices:
- {name: a, containerEdits: {deviceNodes: [{path: /dev/a}], additionalGids: [0, 44]}}
- {name: b, containerEdits: {env: [FROM=b], mounts: [{hostPath: /x, containerPath: /y, options: [ro]}]}}
- {name: cached, containerEdits: {intelRdt: {closID: x}}}
";

    #[test]
    fn resolves_names_from_spec_files() {
        let spec_dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let write = |dir: usize, name: &str, text: &str| {
            std::fs::write(spec_dirs[dir].path().join(name), text).unwrap()
        };
        let of = |names: &[&str]| {
            let named = names
                .iter()
                .map(|it| format!("example.com/card={it}"))
                .collect();
            let mut resolved = ContainerEdits {
                named,
                ..ContainerEdits::default()
            };
            resolve(&mut resolved, &spec_dirs, Path::new("/data")).map(|()| resolved)
        };
        write(1, "cards.yaml", CARDS);
        write(1, "broken.json", "{");

        let both = of(&["a", "b", "a"]).unwrap();
        assert_eq!(both.environment["FROM"], "b");
        assert_eq!((both.hooks.len(), both.groups), (1, vec![44]));
        assert_eq!(both.nodes[0].host_path, Path::new("/dev/a"));
        assert!(both.mounts[0].read_only);
        assert!(
            of(&["c"])
                .unwrap_err()
                .contains("broken.json cannot be read")
        );
        assert!(of(&["cached"]).unwrap_err().contains("intelRdt"));
        write(1, "again.yaml", CARDS);
        assert!(of(&["a"]).unwrap_err().contains("also defined in"));
        write(0, "newer.yaml", &CARDS.replace("=all", "=driver"));
        assert_eq!(of(&["a"]).unwrap().environment["FROM"], "driver");
    }

    #[test]
    fn build_steps_select_devices_by_kind_name_or_class() {
        let directory = tempfile::tempdir().unwrap();
        let public = "- {name: c, annotations: {org.mobyproject.buildkit.device.class: x, org.mobyproject.buildkit.device.autoallow: true}}";
        std::fs::write(
            directory.path().join("cards.yaml"),
            CARDS.to_owned() + public,
        )
        .unwrap();

        let of = |name: &str, required, is_allowed| {
            select(
                &RunDevice {
                    name: name.to_owned(),
                    required,
                },
                is_allowed,
                &[&directory],
            )
        };
        assert_eq!(
            of("example.com/card", true, true).unwrap(),
            ["example.com/card=a"]
        );
        assert_eq!(of("example.com/card=*", true, true).unwrap().len(), 4);
        assert_eq!(of("x", true, false).unwrap(), ["example.com/card=c"]);
        assert!(
            of("example.com/card=b", true, false)
                .unwrap_err()
                .contains("--allow device")
        );
        assert!(of("absent", false, false).unwrap().is_empty());
        assert!(of("absent", true, true).is_err());
    }
}
