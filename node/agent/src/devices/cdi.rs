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
use trireme_model::status::Status;

/// The CDI spec directories: `/var/run/cdi` for specs that device drivers generate, and `/etc/cdi` for specs that
/// distribution packages install. If both define a device, the first directory takes precedence.
pub(crate) const DIRECTORIES: [&str; 2] = ["/var/run/cdi", "/etc/cdi"];
/// Size limit of a CDI spec file. The largest spec files, which describe GPUs, are tens of kilobytes in size.
const FILE_MAX_BYTES: u64 = 4 << 20;

/// The reason that a CDI device cannot be added to a container or a build step.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CdiError {
    #[error(
        "unresolvable CDI device {name}: not defined by any spec file in {}{}",
        DIRECTORIES.join(" or "),
        unreadable_spec_hint(unreadable)
    )]
    Unresolvable {
        name: String,
        unreadable: Option<UnreadableSpec>,
    },
    #[error(
        "the required CDI device {name} is not defined in {}{}",
        DIRECTORIES.join(" or "),
        unreadable_spec_hint(unreadable)
    )]
    RequiredDeviceMissing {
        name: String,
        unreadable: Option<UnreadableSpec>,
    },
    #[error("CDI device {name} in {}: {cause}", file.display())]
    InvalidDevice {
        name: String,
        file: PathBuf,
        cause: DefinitionError,
    },
    #[error("--device={name} requires --allow device")]
    NotAllowed { name: String },
}

/// The reason that the definition of a CDI device is invalid or unsupported.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DefinitionError {
    #[error("also defined in {}", .0.display())]
    Duplicate(PathBuf),
    #[error(transparent)]
    InvalidEdits(#[from] serde_json::Error),
    #[error("environment variable {0:?} is not in NAME=value format")]
    InvalidVariable(String),
    #[error("unsupported mount type {0:?}: only bind mounts are supported")]
    UnsupportedMountType(String),
    #[error("unsupported hook {name:?}: supported hooks are {}", Hook::STEPS.join(", "))]
    UnsupportedHook { name: String },
}

/// A spec file that was skipped. It may be the file that defines a missing device.
#[derive(Debug, thiserror::Error)]
#[error("{} cannot be read: {cause}", file.display())]
pub(crate) struct UnreadableSpec {
    file: PathBuf,
    cause: SpecFileError,
}

/// The reason that a spec file cannot be read.
#[derive(Debug, thiserror::Error)]
enum SpecFileError {
    #[error("the file exceeds {FILE_MAX_BYTES} bytes")]
    TooLarge,
    #[error("the file is empty")]
    Empty,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Syntax(#[from] Status),
}

/// Returns the suffix that names an unreadable spec file in the message for a missing device.
fn unreadable_spec_hint(unreadable: &Option<UnreadableSpec>) -> String {
    match unreadable {
        Some(spec) => format!("; {spec}"),
        None => String::new(),
    }
}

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

fn read(file: &Path) -> Result<Value, SpecFileError> {
    if file
        .metadata()
        .is_ok_and(|metadata| metadata.len() > FILE_MAX_BYTES)
    {
        return Err(SpecFileError::TooLarge);
    }
    let bytes = std::fs::read(file)?;
    let (_, document) = schema::parse_documents(&bytes)
        .pop()
        .ok_or(SpecFileError::Empty)?;
    Ok(document?.0)
}

/// Looks up the CDI device names in `resolved.named` in the spec files of `directories`, and adds each device's
/// container edits to `resolved`. `data` is the node's data directory.
pub(crate) fn resolve(
    resolved: &mut ContainerEdits,
    directories: &[impl AsRef<Path>],
    data: &Path,
) -> Result<(), CdiError> {
    let names: BTreeSet<String> = resolved.named.drain(..).collect();
    if names.is_empty() {
        return Ok(());
    }
    let (files, unreadable) = read_specs(directories);
    let mut used = BTreeSet::new();
    for name in &names {
        let (kind, device_name) = name.split_once('=').unwrap_or_default();
        let of_kind = files.iter().filter(|(_, content)| content["kind"] == kind);
        let mut found = of_kind.filter_map(|(path, content)| {
            let device = content["devices"]
                .as_array()?
                .iter()
                .find(|device| device["name"] == device_name)?;
            Some((path, content, device))
        });
        let Some((path, content, device)) = found.next() else {
            return Err(CdiError::Unresolvable {
                name: name.clone(),
                unreadable,
            });
        };

        let failed = |cause| CdiError::InvalidDevice {
            name: name.clone(),
            file: path.clone(),
            cause,
        };
        if let Some((other, ..)) = found
            .next()
            .filter(|(other, ..)| other.parent() == path.parent())
        {
            return Err(failed(DefinitionError::Duplicate(other.clone())));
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
fn apply_edits(
    resolved: &mut ContainerEdits,
    edits: &Value,
    data: &Path,
) -> Result<(), DefinitionError> {
    let edits = Option::<Edits>::deserialize(edits)?;
    let edits = edits.unwrap_or_default();
    let non_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
    for variable in edits.env.unwrap_or_default() {
        let (name, value) = variable
            .split_once('=')
            .ok_or_else(|| DefinitionError::InvalidVariable(variable.clone()))?;
        resolved
            .environment
            .insert(name.to_owned(), value.to_owned());
    }

    for node in edits.device_nodes.unwrap_or_default() {
        let container_path = PathBuf::from(&node.path);
        resolved
            .nodes
            .retain(|existing| existing.container_path != container_path);
        resolved.nodes.push(Device {
            container_path,
            host_path: non_empty(node.host_path).unwrap_or(node.path).into(),
            permissions: non_empty(node.permissions).unwrap_or_else(|| "rwm".to_owned()),
        });
    }

    for mount in edits.mounts.unwrap_or_default() {
        if let Some(other) = non_empty(mount.r#type).filter(|kind| kind != "bind" && kind != "none")
        {
            return Err(DefinitionError::UnsupportedMountType(other));
        }
        let has = |option: &str| {
            mount
                .options
                .iter()
                .flatten()
                .any(|listed| listed == option)
        };
        resolved
            .mounts
            .retain(|existing| existing.destination != mount.container_path);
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
            return Err(DefinitionError::UnsupportedHook {
                name: hook.hook_name,
            });
        }
        resolved.hooks.push(hook);
    }

    // Add the CDI device's supplementary groups to the container, except for the root group (GID 0).
    let groups = edits.additional_gids.into_iter().flatten();
    resolved.groups.extend(groups.filter(|group| *group != 0));
    Ok(())
}

/// Returns the spec files and their content, and the last file that could not be read, if any.
fn read_specs(directories: &[impl AsRef<Path>]) -> (Vec<(PathBuf, Value)>, Option<UnreadableSpec>) {
    let mut files = Vec::new();
    let mut unreadable = None;
    let entries = directories
        .iter()
        .flat_map(std::fs::read_dir)
        .flatten()
        .flatten();
    for path in entries.map(|entry| entry.path()) {
        if path
            .extension()
            .is_some_and(|extension| extension == "json" || extension == "yaml")
        {
            match read(&path) {
                Ok(content) => files.push((path, content)),
                Err(cause) => unreadable = Some(UnreadableSpec { file: path, cause }),
            }
        }
    }
    (files, unreadable)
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
) -> Result<Vec<String>, CdiError> {
    let (files, unreadable) = read_specs(directories);
    let mut names = Vec::new();
    for (_, spec) in &files {
        let kind = spec["kind"].as_str().unwrap_or_default();
        for device in spec["devices"].as_array().into_iter().flatten() {
            let annotation = |key: &str| {
                [device, spec].into_iter().find_map(|owner| {
                    owner["annotations"].get(format!("org.mobyproject.buildkit.device.{key}"))
                })
            };
            let name = format!("{kind}={}", device["name"].as_str().unwrap_or_default());
            let is_selected = request.name == name
                || request.name.strip_suffix("=*") == Some(kind)
                || (request.name == kind && names.is_empty())
                || annotation("class").is_some_and(|class| *class == request.name);
            if is_selected
                && !is_allowed
                && !annotation("autoallow").is_some_and(|value| value == true || value == "true")
            {
                return Err(CdiError::NotAllowed { name });
            }
            names.extend(is_selected.then_some(name));
        }
    }

    if names.is_empty() && request.required {
        return Err(CdiError::RequiredDeviceMissing {
            name: request.name.clone(),
            unreadable,
        });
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
                .map(|name| format!("example.com/card={name}"))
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
                .to_string()
                .contains("broken.json cannot be read")
        );
        assert!(
            of(&["cached"])
                .unwrap_err()
                .to_string()
                .contains("intelRdt")
        );
        write(1, "again.yaml", CARDS);
        assert!(
            of(&["a"])
                .unwrap_err()
                .to_string()
                .contains("also defined in")
        );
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
                .to_string()
                .contains("--allow device")
        );
        assert!(of("absent", false, false).unwrap().is_empty());
        assert!(of("absent", true, true).is_err());
    }
}
