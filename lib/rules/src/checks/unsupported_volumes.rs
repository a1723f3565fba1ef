//! Warnings about volume types and settings that the API accepts, but that nodes do not support.

use serde_json::Value;
use trireme_model::json::items;
use trireme_model::kinds::Kind;

use super::pod_warnings::pod_spec;

/// The fields of a volume that nodes support.
const VOLUME_FIELDS: [&str; 13] = [
    "name",
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "hostPath",
    "image",
    "iscsi",
    "nfs",
    "persistentVolumeClaim",
    "projected",
    "secret",
];
const PROJECTION_FIELDS: [&str; 4] = ["configMap", "downwardAPI", "secret", "serviceAccountToken"];

/// Returns a warning for each unsupported volume or volume setting of a pod or a pod template.
pub fn warnings(kind: &Kind, object: &Value) -> Vec<String> {
    let (path, spec) = pod_spec(kind, object);

    let mut warnings = Vec::new();
    if spec["securityContext"]["seLinuxChangePolicy"] == "MountOption" {
        warnings.push(format!(
            "{path}.securityContext.seLinuxChangePolicy: MountOption is not supported and is treated as Recursive"
        ));
    }
    for (index, volume) in items(&spec["volumes"]).iter().enumerate() {
        warnings.extend(multipath_warning(
            volume,
            &format!("{path}.volumes[{index}]"),
        ));
        let mut warn = |field: String| {
            warnings.push(format!(
                "{path}.volumes[{index}].{field}: this volume type is not supported, so the pod will not start"
            ));
        };
        for field in other_fields(volume, &VOLUME_FIELDS) {
            warn(field.clone());
        }
        for (index, source) in items(&volume["projected"]["sources"]).iter().enumerate() {
            for field in other_fields(source, &PROJECTION_FIELDS) {
                warn(format!("projected.sources[{index}].{field}"));
            }
        }
    }
    warnings
}

/// Returns a warning if the volume or PersistentVolume spec at `path` has several iSCSI portals.
pub fn multipath_warning(volume: &Value, path: &str) -> Option<String> {
    items(&volume["iscsi"]["portals"]).first().map(|_| {
        format!("{path}.iscsi.portals: multipath is not supported; a node uses the first portal that accepts its login")
    })
}

fn other_fields<'a>(object: &'a Value, known: &'a [&str]) -> impl Iterator<Item = &'a String> {
    let fields = object.as_object().into_iter().flatten();
    fields
        .filter(|(field, value)| !value.is_null() && !known.contains(&field.as_str()))
        .map(|(field, _)| field)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trireme_model::kinds;

    use super::*;

    #[test]
    fn only_unsupported_sources_are_named() {
        let volumes = json!([
            {"name": "a", "emptyDir": {}},
            {"name": "b", "rbd": {}},
            {"name": "c", "projected": {"sources": [{"secret": {}}, {"podCertificate": {}}]}},
        ]);
        let deployment = json!({"spec": {"template": {"spec": {"volumes": volumes}}}});
        let warnings = warnings(kinds::DEPLOYMENT, &deployment);
        let fields: Vec<_> = warnings
            .iter()
            .filter_map(|warning| warning.split(':').next())
            .collect();
        assert_eq!(
            fields,
            [
                "spec.template.spec.volumes[1].rbd",
                "spec.template.spec.volumes[2].projected.sources[1].podCertificate"
            ]
        );
    }
}
