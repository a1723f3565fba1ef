//! Decodes an object as kube-apiserver stores it, and converts the storage versions that no server serves any more.

use serde_json::{Value, json};
use trireme_model::{meta, protobuf};

use crate::{Error, Keys};

/// Decodes the value of an etcd key.
pub fn decode(key: &str, value: Vec<u8>, keys: &Keys) -> Result<Value, Error> {
    let bytes = keys.decrypt(key, value)?;
    let decoded = match protobuf::is_envelope(&bytes) {
        true => match protobuf::decode(&bytes) {
            // The kind and the name are enough to skip or reject the object.
            Err(protobuf::Error::UnknownKind { api_version, kind }) => Ok(
                json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": key.splitn(4, '/').last()}}),
            ),
            other => other.map_err(|it| it.to_string()),
        },
        false => serde_json::from_slice(&bytes).map_err(|it| it.to_string()),
    };
    let mut object: Value = decoded.map_err(Error::Undecodable)?;
    match meta::api_version(&object) {
        _ if meta::kind(&object).is_empty() || meta::name(&object).is_empty() => {
            return Err(Error::Undecodable("it has no kind or no name".into()));
        }
        "apiregistration.k8s.io/v1beta1" => {
            object["apiVersion"] = "apiregistration.k8s.io/v1".into()
        }
        "apiextensions.k8s.io/v1beta1" => convert_crd(&mut object),
        _ => {}
    }
    Ok(object)
}

/// In v1beta1, the settings that all versions share are at the top of the spec.
fn convert_crd(crd: &mut Value) {
    crd["apiVersion"] = "apiextensions.k8s.io/v1".into();
    let spec = meta::map_mut(&mut crd["spec"]);
    spec.remove("version");
    let shared: Vec<_> = [
        "validation",
        "subresources",
        "additionalPrinterColumns",
        "selectableFields",
    ]
    .into_iter()
    .filter_map(|field| Some((field.replace("validation", "schema"), spec.remove(field)?)))
    .collect();
    for version in spec
        .get_mut("versions")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .map(meta::map_mut)
    {
        version.extend(shared.clone());
        for column in version
            .get_mut("additionalPrinterColumns")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
            .map(meta::map_mut)
        {
            let path = column.remove("JSONPath");
            column.extend(path.map(|it| ("jsonPath".into(), it)));
        }
    }

    if let Some(conversion) = spec
        .get_mut("conversion")
        .filter(|it| it["strategy"] == "Webhook")
    {
        let webhook = json!({"clientConfig": conversion["webhookClientConfig"], "conversionReviewVersions": conversion["conversionReviewVersions"]});
        *conversion = json!({"strategy": "Webhook", "webhook": webhook});
    }
}
