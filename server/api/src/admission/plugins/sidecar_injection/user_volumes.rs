//! The `userVolume` and `userVolumeMount` annotations, which mount extra files into the proxy, such as certificates
//! that a Gateway or Sidecar references by path.

use std::collections::BTreeMap;

use serde_json::Value;
use trireme_model::status::FieldError;

const VOLUMES: &str = "sidecar.istio.io/userVolume";
const MOUNTS: &str = "sidecar.istio.io/userVolumeMount";

/// The parsed values of a pod's `sidecar.istio.io/userVolume` and `sidecar.istio.io/userVolumeMount` annotations.
#[derive(Debug, Default, PartialEq)]
pub(super) struct UserVolumes {
    /// Volumes to add to the pod.
    pub volumes: Vec<Value>,
    /// Mounts to add to the proxy container.
    pub mounts: Vec<Value>,
}

/// Parses a pod's `sidecar.istio.io/userVolume` and `sidecar.istio.io/userVolumeMount` annotations. As in Istio, each
/// may be a JSON map keyed by name, or a JSON list of items that have a name.
pub(super) fn read(annotations: &BTreeMap<String, String>) -> Result<UserVolumes, Vec<FieldError>> {
    let mut errors = Vec::new();
    let mut list = |annotation: &str| {
        let text = annotations.get(annotation).map_or("", String::as_str);
        parse_named_items(text).unwrap_or_else(|| {
            let field = format!("metadata.annotations[{annotation}]");
            let detail = "must be a JSON object that maps volume names to their definitions";
            errors.push(FieldError::invalid(field, text.to_owned(), detail));
            Vec::new()
        })
    };
    let found = UserVolumes {
        volumes: list(VOLUMES),
        mounts: list(MOUNTS),
    };
    match errors.is_empty() {
        true => Ok(found),
        false => Err(errors),
    }
}

fn parse_named_items(text: &str) -> Option<Vec<Value>> {
    if text.trim().is_empty() {
        return Some(Vec::new());
    }
    match serde_json::from_str(text).ok()? {
        Value::Object(by_name) => by_name
            .into_iter()
            .map(|(name, mut value)| {
                let fields = value.as_object_mut()?;
                fields.insert("name".to_owned(), name.into());
                Some(value)
            })
            .collect(),
        Value::Array(items) => {
            let all_named = items.iter().all(|item| item["name"].is_string());
            all_named.then_some(items)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn of(volumes: &str, mounts: &str) -> Result<UserVolumes, Vec<FieldError>> {
        read(&BTreeMap::from([
            (VOLUMES.to_owned(), volumes.to_owned()),
            (MOUNTS.to_owned(), mounts.to_owned()),
        ]))
    }

    #[test]
    fn only_maps_and_lists_are_accepted() {
        let found = of(
            r#"{"tls": {"secret": {"secretName": "web-tls", "optional": true}}}"#,
            r#"[{"name": "tls", "mountPath": "/etc/istio/tls-certs/", "readOnly": true}]"#,
        );
        let found = found.expect("valid");
        assert_eq!(
            found.volumes,
            [json!({"name": "tls", "secret": {"secretName": "web-tls", "optional": true}})]
        );
        assert_eq!(found.mounts[0]["mountPath"], "/etc/istio/tls-certs/");
        assert_eq!(read(&BTreeMap::new()), Ok(UserVolumes::default()));
        assert_eq!(
            of("tls", "[{}]")
                .expect_err("both annotations are invalid")
                .len(),
            2
        );
    }
}
