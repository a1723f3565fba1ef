//! The beta annotations of a PersistentVolume that the kubelet honours.

use k8s_openapi::api::core::v1::PersistentVolume;

const GROUP: &str = "pv.beta.kubernetes.io/gid";
const MOUNT_OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";

fn annotation<'a>(volume: &'a PersistentVolume, name: &str) -> Option<&'a String> {
    volume.metadata.annotations.as_ref()?.get(name)
}

/// Returns the supplemental group of the pods that use the volume. As in the kubelet, an invalid value is ignored.
pub(super) fn group(volume: &PersistentVolume) -> Option<u32> {
    annotation(volume, GROUP)?.parse().ok()
}

/// Returns the mount options of an NFS, iSCSI or local volume. The annotation overrides `spec.mountOptions`.
pub(super) fn mount_options(volume: &PersistentVolume) -> Vec<String> {
    if let Some(list) = annotation(volume, MOUNT_OPTIONS) {
        let options = list.split(',').filter(|option| !option.is_empty());
        return options.map(str::to_owned).collect();
    }
    let spec = volume.spec.as_ref();
    spec.and_then(|spec| spec.mount_options.clone())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use trireme_model::typed::Typed;

    fn volume(annotations: Value) -> PersistentVolume {
        let spec = json!({"mountOptions": ["hard"]});
        PersistentVolume::read(json!({"metadata": {"annotations": annotations}, "spec": spec}))
            .unwrap()
    }

    #[test]
    fn annotation_overrides_the_mount_options_of_the_spec() {
        assert_eq!(mount_options(&volume(json!({}))), ["hard"]);
        let annotated = volume(json!({MOUNT_OPTIONS: "ro,,soft"}));
        assert_eq!(mount_options(&annotated), ["ro", "soft"]);
    }

    #[test]
    fn group_must_be_a_number() {
        assert_eq!(group(&volume(json!({GROUP: "777"}))), Some(777));
        assert_eq!(group(&volume(json!({GROUP: "staff"}))), None);
    }
}
