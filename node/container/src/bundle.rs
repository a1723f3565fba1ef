//! OCI runtime bundle: translates a `ContainerSpec` into the `config.json` that an OCI runtime reads.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::cgroup::Cgroup;
use crate::dev_volume::EmptyDevVolume;
use crate::devices::{self, DeviceKind, DeviceRule};
use crate::error::ContainerError;
use crate::hierarchy;
use crate::seccomp;
use crate::spec::{
    ContainerSpec, Device, Mount, MountSource, PidNamespace, Propagation, User, capability_names,
    capability_number,
};

/// The `PATH` that container runtimes use if the image sets none.
pub(crate) const DEFAULT_PATH: &str =
    "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

const MASKED_PATHS: &[&str] = &[
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];

const READONLY_PATHS: &[&str] = &[
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

/// The devices that programs expect. libcontainer itself needs `/dev/null`.
const STANDARD_DEVICES: [&str; 6] = [
    "/dev/full",
    "/dev/null",
    "/dev/random",
    "/dev/tty",
    "/dev/urandom",
    "/dev/zero",
];

/// Returns the host's devices that an empty volume at `/dev` gets: the standard devices and, in a privileged container,
/// all others. A volume or a device that the container has at the same path or above it takes precedence.
fn empty_dev_devices(spec: &ContainerSpec) -> Vec<PathBuf> {
    let dev = Path::new("/dev");
    let mut paths = Vec::from(STANDARD_DEVICES.map(PathBuf::from));
    if spec.privileged {
        paths.extend(host_devices(dev, HOST_DEVICE_DEPTH));
    }

    let volumes = spec.mounts.iter().map(|mount| &mount.destination);
    let requested = spec.devices.iter().map(|device| &device.container_path);
    for taken in volumes
        .chain(requested)
        .filter(|path| !dev.starts_with(path))
    {
        paths.retain(|path| !path.starts_with(taken));
    }
    paths
}

fn device_bind(host_path: &Path, container_path: &Path) -> Value {
    json!({"destination": container_path, "type": "bind", "source": host_path, "options": ["bind"]})
}

/// Builds `config.json`. `binds` holds the bind mount source for each entry of `spec.mounts`, with `subPath` resolved.
pub(crate) fn config(
    spec: &ContainerSpec,
    rootfs: &Path,
    binds: &[Option<PathBuf>],
) -> Result<Value, ContainerError> {
    let devices = devices(spec)?;
    let has_empty_dev = EmptyDevVolume::find(spec, binds).is_some();
    let mut mounts = standard_mounts(spec.privileged);
    mounts.extend(cgroup_v1_mounts(spec));

    // A device needs an explicit bind mount in three cases:
    //
    // 1. The container has a user namespace, and the device's path in the container differs from its host path. `mknod`
    //    is not permitted in a user namespace. libcontainer falls back to a bind mount, but only if the two paths are
    //    the same.
    // 2. The device's path is outside `/dev`. Its directory can be a volume, in which no node may be left.
    // 3. `/dev` is a volume without device nodes.
    let needs_bind = |device: &&Device| {
        let has_userns = spec.namespaces.users.is_some();
        (has_userns && device.host_path != device.container_path)
            || !device.container_path.starts_with("/dev")
            || has_empty_dev
    };
    let bound: Vec<&Device> = spec.devices.iter().filter(needs_bind).collect();
    let is_created = |node: &Value| {
        let path = Path::new(node["path"].as_str().unwrap_or_default());
        let mut bound = bound.iter();
        !bound.any(|device| path.starts_with(&device.container_path))
    };
    for (mount, bind) in spec.mounts.iter().zip(binds) {
        // A volume replaces an earlier mount at the same destination.
        mounts.retain(|m| m["destination"] != json!(mount.destination));
        mounts.push(mount_entry(mount, bind.as_deref()));
    }

    // Mount the devices after the volumes, because a volume that is mounted later would hide the devices below it.
    if has_empty_dev {
        // The volume also hides `/dev/pts`, to which the symlink `/dev/ptmx` leads.
        if let Some(index) = mounts.iter().position(|mount| mount["type"] == "devpts") {
            mounts[index..].rotate_left(1);
        }
        for path in empty_dev_devices(spec) {
            mounts.push(device_bind(&path, &path));
        }
    }
    for device in &bound {
        if spec
            .mounts
            .iter()
            .all(|mount| mount.destination != device.container_path)
        {
            mounts.push(device_bind(&device.host_path, &device.container_path));
        }
    }
    if let Some(label) = &spec.selinux.files {
        let needs_label =
            |mount: &&mut Value| mount["type"] == "tmpfs" || mount["type"] == "devpts";
        for mount in mounts.iter_mut().filter(needs_label) {
            if let Some(options) = mount["options"].as_array_mut() {
                options.push(format!("context={label}").into());
            }
        }
    }

    let device_rules: Vec<Value> = if spec.privileged {
        vec![json!({"allow": true, "type": "a", "access": "rwm"})]
    } else {
        let mut rules = vec![json!({"allow": false, "type": "a", "access": "rwm"})];
        rules.extend(devices.iter().map(|(node, access)| {
            json!({"allow": true, "type": node["type"], "major": node["major"],
                   "minor": node["minor"], "access": access})
        }));
        rules
    };

    let process = process(spec, &spec.args, &spec.env, &spec.user, spec.tty)?;
    let capabilities: Vec<String> = process["capabilities"]["bounding"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|name| Some(name.as_str()?.to_owned()))
        .collect();
    let masked = !spec.privileged && !spec.unmasked_proc;
    let paths = |list: &[&str]| -> Value { if masked { json!(list) } else { json!([]) } };

    // A volume with bidirectional mount propagation needs a root file system with shared propagation. Otherwise,
    // libcontainer disconnects the volume's mount from the host, and mounts that the container creates in it do not
    // appear on the host.
    let is_bidirectional = |mount: &Mount| mount.propagation == Propagation::Bidirectional;
    let propagation = match spec.mounts.iter().any(is_bidirectional) {
        true => "shared",
        false => "slave",
    };
    let mut hooks: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for hook in &spec.hooks {
        let entry =
            json!({"path": hook.path, "args": hook.args, "env": hook.env, "timeout": hook.timeout});
        hooks.entry(&hook.hook_name).or_default().push(entry);
    }

    Ok(json!({
        "ociVersion": "1.2.0",
        "root": {"path": rootfs, "readonly": spec.read_only_rootfs},
        "process": process,
        "mounts": mounts,
        "hooks": (!hooks.is_empty()).then_some(hooks),
        "linux": {
            "namespaces": namespaces(spec),
            "rootfsPropagation": propagation,
            "cgroupsPath": spec.cgroup_path(),
            "resources": {"devices": device_rules},
            "devices": devices.iter().map(|(node, _)| node).filter(|node| is_created(node)).collect::<Vec<_>>(),
            "sysctl": spec.sysctls,
            "seccomp": seccomp::filter(&spec.seccomp, &capabilities)?,
            "maskedPaths": paths(MASKED_PATHS),
            "readonlyPaths": paths(READONLY_PATHS),
        },
    }))
}

/// Adapts the result of [`config`] to other runtimes than libcontainer, which need the propagation of each volume.
pub(crate) fn adapt_for_handler(config: &mut Value, spec: &ContainerSpec) {
    // crun 1.8 rejects later versions, and no field needs one.
    config["ociVersion"] = "1.0.2".into();
    // gVisor does not read the name from the namespace.
    config["hostname"] = json!(spec.namespaces.hostname);

    let root_propagation = &mut config["linux"]["rootfsPropagation"];
    *root_propagation = json!(if *root_propagation == "shared" {
        "rshared"
    } else {
        "rslave"
    });

    for entry in config["mounts"].as_array_mut().into_iter().flatten() {
        let volume = spec
            .mounts
            .iter()
            .rfind(|mount| entry["destination"].as_str() == mount.destination.to_str());
        if let Some(volume) = volume
            && let Some(options) = entry["options"].as_array_mut()
        {
            options.push(json!(match volume.propagation {
                Propagation::None => "rprivate",
                Propagation::HostToContainer => "rslave",
                Propagation::Bidirectional => "rshared",
            }));
        }
    }
    remove_nulls(config);
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

/// Builds the OCI `process` section, for the container's entrypoint or for an exec.
pub(crate) fn process(
    spec: &ContainerSpec,
    args: &[String],
    env: &[(String, String)],
    user: &User,
    tty: bool,
) -> Result<Value, ContainerError> {
    // Like other runtimes, drop capabilities that are missing from the runtime's own bounding set, for example when the
    // node itself runs in a container.
    let bounding = bounding_set();
    let mut capabilities = capability_names(&spec.capabilities, spec.privileged)?;
    capabilities
        .retain(|name| capability_number(name).is_some_and(|number| bounding & (1 << number) != 0));

    let mut variables: Vec<String> = env.iter().map(|(k, v)| format!("{k}={v}")).collect();
    if !env.iter().any(|(name, _)| name == "PATH") {
        variables.insert(0, format!("PATH={DEFAULT_PATH}"));
    }
    if tty && !env.iter().any(|(name, _)| name == "TERM") {
        variables.push("TERM=xterm".to_string());
    }

    let mut process = json!({
        "terminal": tty,
        "user": {
            "uid": user.uid,
            "gid": user.gid,
            "umask": 0o022,
            "additionalGids": user.supplemental_gids,
        },
        "args": args,
        "env": variables,
        "cwd": if spec.cwd.as_os_str().is_empty() { Path::new("/") } else { &spec.cwd },
        "capabilities": {
            "bounding": capabilities,
            "effective": capabilities,
            "permitted": capabilities,
        },
        "oomScoreAdj": spec.oom_score_adj,
    });

    // Omit `noNewPrivileges` unless it is true. If the field is present, even as false, libcontainer drops capabilities
    // before it loads the seccomp filter. Without `no_new_privs`, loading the filter needs one of those dropped
    // capabilities, so it would fail.
    if spec.no_new_privileges {
        process["noNewPrivileges"] = true.into();
    }

    if let Some(profile) = &spec.app_armor {
        process["apparmorProfile"] = profile.as_str().into();
    }
    // libcontainer does not apply the SELinux process label itself. It passes the label to the shim's code that
    // executes the container process, and that code applies it.
    if let Some(label) = &spec.selinux.process {
        process["selinuxLabel"] = label.as_str().into();
    }
    Ok(process)
}

/// Returns the capability bounding set of the current process as a bit mask.
fn bounding_set() -> u64 {
    std::fs::read_to_string("/proc/self/status")
        .unwrap_or_default()
        .lines()
        .find_map(|line| line.strip_prefix("CapBnd:"))
        .and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok())
        .unwrap_or(0)
}

fn namespaces(spec: &ContainerSpec) -> Vec<Value> {
    let mut list = vec![json!({"type": "mount"})];
    if let Some(users) = &spec.namespaces.users {
        list.push(json!({"type": "user", "path": users.namespace}));
    }
    let joined = [
        ("network", &spec.namespaces.network),
        ("ipc", &spec.namespaces.ipc),
        ("uts", &spec.namespaces.uts),
    ];
    for (kind, path) in joined {
        if let Some(path) = path {
            list.push(json!({"type": kind, "path": path}));
        }
    }
    match &spec.namespaces.pid {
        PidNamespace::Private => list.push(json!({"type": "pid"})),
        PidNamespace::Shared(path) => list.push(json!({"type": "pid", "path": path})),
        PidNamespace::Host => {}
    }
    if hierarchy::is_unified() && !spec.privileged {
        list.push(json!({"type": "cgroup"}));
    }
    list
}

fn standard_mounts(privileged: bool) -> Vec<Value> {
    let mut mounts = vec![
        json!({"destination": "/proc", "type": "proc", "source": "proc",
               "options": ["nosuid", "noexec", "nodev"]}),
        json!({"destination": "/dev", "type": "tmpfs", "source": "tmpfs",
               "options": ["nosuid", "strictatime", "mode=755", "size=65536k"]}),
        json!({"destination": "/dev/pts", "type": "devpts", "source": "devpts",
               "options": ["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"]}),
        json!({"destination": "/dev/mqueue", "type": "mqueue", "source": "mqueue",
               "options": ["nosuid", "noexec", "nodev"]}),
    ];
    let mut system = vec!["nosuid", "noexec", "nodev"];
    if !privileged {
        system.push("ro");
    }
    mounts.push(
        json!({"destination": "/sys", "type": "sysfs", "source": "sysfs",
                       "options": system}),
    );
    // On cgroup v1, libcontainer ignores the `ro` option of the cgroup mount, so the mounts from `cgroup_v1_mounts` are
    // used instead.
    if hierarchy::is_unified() {
        mounts.push(json!({"destination": "/sys/fs/cgroup", "type": "cgroup",
                           "source": "cgroup", "options": system}));
    }
    mounts
}

/// On cgroup v1, returns mounts that expose the container's own cgroups under `/sys/fs/cgroup`, where applications read
/// their limits.
fn cgroup_v1_mounts(spec: &ContainerSpec) -> Vec<Value> {
    let destination = Path::new("/sys/fs/cgroup");
    let is_hidden = spec
        .mounts
        .iter()
        .any(|mount| destination.starts_with(&mount.destination));
    if hierarchy::is_unified() || is_hidden {
        return Vec::new();
    }
    let mut mounts = vec![
        json!({"destination": destination, "type": "tmpfs", "source": "tmpfs",
        "options": ["nosuid", "noexec", "nodev", "mode=555", "size=4k"]}),
    ];
    let cgroup = Cgroup::new(spec.cgroup_path());
    let mode = if spec.privileged { "rw" } else { "ro" };
    for name in ["cpu", "cpuacct", "cpuset", "memory", "pids"] {
        mounts.extend(cgroup.controller(name).map(|source| {
            json!({"destination": destination.join(name), "type": "bind", "source": source, "options": ["bind", mode]})
        }));
    }
    mounts
}

fn mount_entry(mount: &Mount, bind: Option<&Path>) -> Value {
    let mode = if mount.read_only { "ro" } else { "rw" };
    match (&mount.source, bind) {
        (
            MountSource::Tmpfs {
                size_bytes,
                mode: permissions,
            },
            _,
        ) => {
            let mut options = vec![
                "nosuid".to_string(),
                "nodev".to_string(),
                mode.to_string(),
                format!("mode={permissions:o}"),
            ];
            if let Some(size) = size_bytes {
                options.push(format!("size={size}"));
            }
            json!({"destination": mount.destination, "type": "tmpfs", "source": "tmpfs",
                   "options": options})
        }
        (source, bind) => {
            let path = match (source, bind) {
                (_, Some(prepared)) => prepared,
                (MountSource::Bind { path, .. }, None) => path,
                (_, None) => &mount.destination,
            };
            let mut options = vec!["rbind", mode];
            if mount.recursive_read_only {
                options.push("rro");
            }
            json!({"destination": mount.destination, "type": "bind",
                   "source": path, "options": options})
        }
    }
}

/// Returns the container's device nodes, each with its cgroup permissions.
fn devices(spec: &ContainerSpec) -> Result<Vec<(Value, String)>, ContainerError> {
    let mut list = Vec::new();
    if spec.privileged {
        for path in host_devices(Path::new("/dev"), HOST_DEVICE_DEPTH) {
            let device = Device {
                container_path: path.clone(),
                host_path: path,
                permissions: "rwm".to_string(),
            };
            // Skip devices that disappeared after the directory was listed.
            if let Ok(node) = device_node(&device) {
                list.push((node, device.permissions));
            }
        }
    }
    for device in spec.devices.iter().flat_map(expand_device) {
        let node = device_node(&device)?;
        // If the list already has a device node at this path, such as a host device of a privileged container, replace
        // it. Each path must be created only once.
        list.retain(|(existing, _)| existing["path"] != node["path"]);
        list.push((node, device.permissions));
    }
    Ok(list)
}

/// Returns the device itself or, for a directory such as `/dev/snd`, all device nodes in it.
fn expand_device(device: &Device) -> Vec<Device> {
    if !device.host_path.is_dir() {
        return vec![device.clone()];
    }
    let inner = host_devices(&device.host_path, HOST_DEVICE_DEPTH).into_iter();
    inner
        .map(|path| {
            let relative = path.strip_prefix(&device.host_path).unwrap_or(&path);
            Device {
                container_path: device.container_path.join(relative),
                permissions: device.permissions.clone(),
                host_path: path,
            }
        })
        .collect()
}

/// Returns the spec's devices as cgroup v2 device rules, or `None` if all devices are allowed. A handler applies its own
/// rules, and may add devices.
pub(crate) fn device_rules(
    spec: &ContainerSpec,
) -> Result<Option<Vec<DeviceRule>>, ContainerError> {
    if spec.privileged || spec.handler.is_some() {
        return Ok(None);
    }
    let mut rules = devices::default_rules();
    for (node, access) in devices(spec)? {
        let kind = match node["type"].as_str() {
            Some("b") => DeviceKind::Block,
            _ => DeviceKind::Character,
        };
        let number = |name: &str| node[name].as_u64().map(|n| n as u32);
        rules.push(DeviceRule::new(
            kind,
            number("major"),
            number("minor"),
            &access,
        ));
    }
    Ok(Some(rules))
}

/// Maximum directory depth when scanning for device nodes such as `/dev/bus/usb/001/002`.
const HOST_DEVICE_DEPTH: u32 = 5;
/// Paths in the host's `/dev` that are specific to a namespace, and are not passed to privileged containers.
const HOST_DEVICES_SKIPPED: &[&str] = &[
    "/dev/pts",
    "/dev/shm",
    "/dev/mqueue",
    "/dev/fd",
    "/dev/console",
    "/dev/ptmx",
    "/dev/.lxc",
];

fn host_devices(directory: &Path, depth: u32) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let Ok(entries) = std::fs::read_dir(directory) else {
        return found;
    };
    for entry in entries.flatten() {
        let path = entry.path();
        // Every container gets the standard devices anyway.
        let mut skipped = HOST_DEVICES_SKIPPED.iter().chain(&STANDARD_DEVICES);
        if skipped.any(|skipped| Path::new(skipped) == path) {
            continue;
        }
        match entry.file_type() {
            Ok(kind) if kind.is_char_device() || kind.is_block_device() => found.push(path),
            Ok(kind) if kind.is_dir() && depth > 0 => found.extend(host_devices(&path, depth - 1)),
            _ => {}
        }
    }
    found
}

fn device_node(device: &Device) -> Result<Value, ContainerError> {
    let metadata = std::fs::metadata(&device.host_path).map_err(|e| {
        ContainerError::create(format!("device {}: {e}", device.host_path.display()))
    })?;
    let kind = if metadata.file_type().is_block_device() {
        "b"
    } else if metadata.file_type().is_char_device() {
        "c"
    } else {
        return Err(ContainerError::create(format!(
            "device {}: not a device node",
            device.host_path.display()
        )));
    };
    let number = metadata.rdev();
    Ok(json!({
        "path": device.container_path,
        "type": kind,
        "major": libc::major(number),
        "minor": libc::minor(number),
        "fileMode": metadata.mode() & 0o7777,
        "uid": metadata.uid(),
        "gid": metadata.gid(),
    }))
}
