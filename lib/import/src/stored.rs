//! Decodes an object as kube-apiserver stores it, and converts the storage versions that no server serves any more.

use serde_json::{Map, Value, json};
use trireme_model::meta;
use trireme_rules::protobuf;

use crate::encryption::Keys;
use crate::error::{DecodeError, Error};

/// A setting that a v1beta1 CRD has once in its spec, and that a v1 CRD has in each of its versions.
struct VersionSetting {
    v1beta1_name: &'static str,
    v1_name: &'static str,
}

const VERSION_SETTINGS: [VersionSetting; 4] = [
    VersionSetting {
        v1beta1_name: "validation",
        v1_name: "schema",
    },
    VersionSetting {
        v1beta1_name: "subresources",
        v1_name: "subresources",
    },
    VersionSetting {
        v1beta1_name: "additionalPrinterColumns",
        v1_name: "additionalPrinterColumns",
    },
    VersionSetting {
        v1beta1_name: "selectableFields",
        v1_name: "selectableFields",
    },
];

/// Decrypts and decodes the value of the etcd key `key`. CRDs and APIServices are converted from v1beta1 to v1.
///
/// If the value is protobuf of an unknown kind, the result has only `apiVersion`, `kind` and `metadata.name`. That is
/// enough to skip or reject the object.
pub fn decode(key: &str, value: Vec<u8>, keys: &Keys) -> Result<Value, Error> {
    let plaintext = keys.decrypt(key, value)?;
    let mut object = deserialize(key, &plaintext)?;
    if meta::kind(&object).is_empty() || meta::name(&object).is_empty() {
        return Err(DecodeError::Unidentified.into());
    }

    match meta::api_version(&object) {
        "apiregistration.k8s.io/v1beta1" => {
            object["apiVersion"] = "apiregistration.k8s.io/v1".into();
        }
        "apiextensions.k8s.io/v1beta1" => convert_crd_to_v1(&mut object),
        _ => {}
    }
    Ok(object)
}

fn deserialize(key: &str, bytes: &[u8]) -> Result<Value, DecodeError> {
    if !protobuf::is_envelope(bytes) {
        return serde_json::from_slice(bytes).map_err(DecodeError::Json);
    }

    match protobuf::decode(bytes) {
        Ok(object) => Ok(object),
        Err(protobuf::Error::UnknownKind { api_version, kind }) => {
            // The key is `/registry/RESOURCE/[NAMESPACE/]NAME`.
            let name = key.splitn(4, '/').last();
            Ok(json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}}))
        }
        Err(error) => Err(DecodeError::Protobuf(error)),
    }
}

fn convert_crd_to_v1(crd: &mut Value) {
    crd["apiVersion"] = "apiextensions.k8s.io/v1".into();
    let spec = meta::map_mut(&mut crd["spec"]);
    spec.remove("version");

    let mut shared_settings = Vec::new();
    for setting in VERSION_SETTINGS {
        if let Some(value) = spec.remove(setting.v1beta1_name) {
            shared_settings.push((setting.v1_name.to_owned(), value));
        }
    }

    for version in items_mut(spec, "versions") {
        let version = meta::map_mut(version);
        version.extend(shared_settings.clone());
        for column in items_mut(version, "additionalPrinterColumns") {
            convert_printer_column(meta::map_mut(column));
        }
    }

    if let Some(conversion) = spec.get_mut("conversion")
        && conversion["strategy"] == "Webhook"
    {
        *conversion = json!({
            "strategy": "Webhook",
            "webhook": {
                "clientConfig": conversion["webhookClientConfig"],
                "conversionReviewVersions": conversion["conversionReviewVersions"],
            },
        });
    }
}

fn convert_printer_column(column: &mut Map<String, Value>) {
    if let Some(path) = column.remove("JSONPath") {
        column.insert("jsonPath".to_owned(), path);
    }
}

/// Returns the items of the array `field`. A field that is absent or of another type has no items.
fn items_mut<'a>(map: &'a mut Map<String, Value>, field: &str) -> &'a mut [Value] {
    match map.get_mut(field) {
        Some(Value::Array(items)) => items,
        _ => &mut [],
    }
}
