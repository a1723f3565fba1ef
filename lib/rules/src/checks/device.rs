//! Validation of raw block volumes (`volumeDevices`).

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};

use super::{Index, index_by};

/// Validates a container's `volumeDevices` against the pod's `volumes`.
pub fn devices(container: &Value, path: &str, volumes: &Index<'_>, errors: &mut Errors) {
    let mut names = BTreeSet::new();
    let mut device_paths = BTreeSet::new();
    let [mount_names, mount_paths] =
        ["name", "mountPath"].map(|field| index_by(&container["volumeMounts"], field));
    for (index, device) in items(&container["volumeDevices"]).iter().enumerate() {
        let field = |name: &str| format!("{path}.volumeDevices[{index}].{name}");
        let name = text(device, "name");
        let device_path = text(device, "devicePath");
        let mut reject = |field_name: &str, value: &str, detail: &str| {
            errors.push(FieldError::invalid(field(field_name), value, detail));
        };
        if !name.is_empty() && !names.insert(name) {
            reject("name", name, "must be unique");
        }

        let volume = volumes.get(name).copied();
        let has_claim = |volume: &Value| {
            !volume["persistentVolumeClaim"].is_null() || !volume["ephemeral"].is_null()
        };
        if volume.is_some_and(|volume| !has_claim(volume)) {
            let detail = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
            reject("name", name, detail);
        }

        if !device_path.is_empty() && !device_paths.insert(device_path) {
            reject("devicePath", device_path, "must be unique");
        }
        if device_path.split('/').any(|part| part == "..") {
            reject(
                "devicePath",
                device_path,
                "can not contain backsteps ('..')",
            );
        }

        if !name.is_empty() && mount_names.contains_key(name) {
            reject("name", name, "must not already exist in volumeMounts");
        }
        if !device_path.is_empty() && mount_paths.contains_key(device_path) {
            let detail = "must not already exist as a path in volumeMounts";
            reject("devicePath", device_path, detail);
        }

        if name.is_empty() {
            errors.push(FieldError::required(field("name"), ""));
        } else if volume.is_none() {
            errors.push(FieldError::not_found(field("name"), name));
        }

        if device_path.is_empty() {
            errors.push(FieldError::required(field("devicePath"), ""));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn devices_require_a_claim_and_a_unique_path() {
        let volumes = json!([{"name": "disk", "persistentVolumeClaim": {"claimName": "disk"}},
            {"name": "own", "ephemeral": {}}, {"name": "scratch", "emptyDir": {}}]);
        let messages = |devices: Value| {
            let container = json!({"volumeDevices": devices,
                "volumeMounts": [{"name": "own", "mountPath": "/own"}]});
            let mut errors = Errors::new();
            super::devices(&container, "c", &index_by(&volumes, "name"), &mut errors);
            let messages = errors.iter().map(ToString::to_string);
            messages.collect::<Vec<_>>()
        };
        let disk = json!({"name": "disk", "devicePath": "/dev/disk"});
        assert_eq!(messages(json!([disk])), Vec::<String>::new());
        assert_eq!(
            messages(json!([disk, disk])),
            [
                "c.volumeDevices[1].name: Invalid value: \"disk\": must be unique",
                "c.volumeDevices[1].devicePath: Invalid value: \"/dev/disk\": must be unique",
            ]
        );
        assert_eq!(
            messages(json!([{"name": "scratch", "devicePath": "/dev/../x"}, {"name": "none"}])),
            [
                "c.volumeDevices[0].name: Invalid value: \"scratch\": can only use volume source type of \
                 PersistentVolumeClaim or Ephemeral for block mode",
                "c.volumeDevices[0].devicePath: Invalid value: \"/dev/../x\": can not contain backsteps ('..')",
                "c.volumeDevices[1].name: Not found: \"none\"",
                "c.volumeDevices[1].devicePath: Required value",
            ]
        );
        assert_eq!(
            messages(json!([{"name": "own", "devicePath": "/own"}])),
            [
                "c.volumeDevices[0].name: Invalid value: \"own\": must not already exist in volumeMounts",
                "c.volumeDevices[0].devicePath: Invalid value: \"/own\": must not already exist as a path in \
                 volumeMounts",
            ]
        );
    }
}
