//! OCI and Docker image manifests and indexes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::architecture;
use crate::error::ImageError;

/// Maximum number of layers that OverlayFS can stack.
pub(crate) const MAX_LAYERS: usize = 500;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Descriptor {
    #[serde(default)]
    pub media_type: String,
    pub digest: String,
    #[serde(default)]
    pub size: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Platform {
    #[serde(default)]
    pub architecture: String,
    #[serde(default)]
    pub os: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
}

#[derive(Debug, Clone)]
pub(crate) enum Document {
    Manifest(Manifest),
    Index(Vec<Descriptor>),
}

#[derive(Debug, Clone)]
pub(crate) struct Manifest {
    pub config: Descriptor,
    pub layers: Vec<Descriptor>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Raw {
    #[serde(default)]
    schema_version: u32,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
}

/// Parses an image manifest or an image index. The JSON fields that are present determine which of the two it is,
/// because the media type is often missing.
pub(crate) fn parse(bytes: &[u8], reference: &str) -> Result<Document, ImageError> {
    let invalid = |cause: String| ImageError::InvalidImage {
        reference: reference.to_string(),
        cause,
    };
    let raw: Raw = serde_json::from_slice(bytes).map_err(|e| invalid(format!("manifest: {e}")))?;
    let all = raw
        .config
        .iter()
        .chain(raw.layers.iter().flatten())
        .chain(raw.manifests.iter().flatten());
    for descriptor in all {
        if !crate::reference::is_digest(&descriptor.digest) {
            return Err(invalid(format!(
                "manifest: unsupported digest {:?}",
                descriptor.digest
            )));
        }
    }

    match raw {
        Raw {
            manifests: Some(list),
            ..
        } => Ok(Document::Index(list)),
        Raw {
            config: Some(config),
            layers: Some(layers),
            ..
        } => {
            if layers.len() > MAX_LAYERS {
                return Err(invalid(format!(
                    "the image has {} layers; at most {MAX_LAYERS} can be mounted",
                    layers.len()
                )));
            }
            if let Some(layer) = layers.iter().find(|l| l.media_type.contains("encrypted")) {
                return Err(invalid(format!(
                    "layer type {} is not supported",
                    layer.media_type
                )));
            }
            Ok(Document::Manifest(Manifest { config, layers }))
        }
        Raw {
            schema_version: 1, ..
        } => Err(invalid(
            "manifest: schema 1 is not supported; push the image again with a tool that writes schema 2 or OCI manifests"
                .to_string(),
        )),
        _ => Err(invalid(
            "the manifest is neither an image manifest nor an image index".to_string(),
        )),
    }
}

pub(crate) const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
pub(crate) const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";

/// Serializes the manifest of a locally built image.
pub(crate) fn write(config: &[u8], layers: &[Descriptor]) -> Vec<u8> {
    let document = serde_json::json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": {
            "mediaType": CONFIG_TYPE,
            "digest": crate::digest::of(config),
            "size": config.len(),
        },
        "layers": layers,
    });
    document.to_string().into_bytes()
}

/// Parses a document that must be an image manifest, not an index.
pub(crate) fn read(bytes: &[u8], reference: &str) -> Result<Manifest, ImageError> {
    match parse(bytes, reference)? {
        Document::Manifest(manifest) => Ok(manifest),
        Document::Index(_) => Err(ImageError::InvalidImage {
            reference: reference.to_string(),
            cause: "nested image indexes are not supported".to_string(),
        }),
    }
}

/// Selects the index entry for this host's platform.
pub(crate) fn select_platform(
    list: &[Descriptor],
    reference: &str,
) -> Result<Descriptor, ImageError> {
    let host_architecture = architecture();
    let mut matching: Vec<&Descriptor> = list
        .iter()
        .filter(|d| {
            d.platform
                .as_ref()
                .is_some_and(|p| p.os == "linux" && p.architecture == host_architecture)
        })
        .collect();

    // Prefer the entry for the baseline CPU variant, because every CPU of the architecture can run it.
    matching.sort_by_key(|d| {
        d.platform
            .as_ref()
            .and_then(|p| p.variant.clone())
            .unwrap_or_default()
    });
    if let Some(descriptor) = matching.first() {
        return Ok((*descriptor).clone());
    }

    // Accept the only entry of the image index if it specifies no platform. Image archives often have such an index.
    if let [only] = list
        && only.platform.is_none()
    {
        return Ok(only.clone());
    }

    let mut available: Vec<String> = list
        .iter()
        .filter_map(|d| d.platform.as_ref())
        .filter(|p| p.os != "unknown")
        .map(|p| format!("{}/{}", p.os, p.architecture))
        .collect();
    available.sort();
    available.dedup();
    Err(ImageError::NoPlatform {
        reference: reference.to_string(),
        platform: format!("linux/{host_architecture}"),
        available: if available.is_empty() {
            "none".to_string()
        } else {
            available.join(", ")
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(character: &str) -> String {
        format!("sha256:{}", character.repeat(64))
    }

    #[test]
    fn selects_host_platform() {
        let other = if architecture() == "amd64" {
            "arm64"
        } else {
            "amd64"
        };
        let text = format!(
            r#"{{"schemaVersion":2,"manifests":[
                {{"digest":"{}","size":1,"platform":{{"os":"linux","architecture":"{other}"}}}},
                {{"digest":"{}","size":1,"platform":{{"os":"linux","architecture":"{}"}}}},
                {{"digest":"{}","size":1,"platform":{{"os":"unknown","architecture":"unknown"}}}}]}}"#,
            digest("a"),
            digest("b"),
            architecture(),
            digest("c")
        );
        let Ok(Document::Index(list)) = parse(text.as_bytes(), "x") else {
            panic!("expected an index");
        };
        assert_eq!(
            select_platform(&list, "x").expect("choice").digest,
            digest("b")
        );
        let error = select_platform(&list[..1], "x").expect_err("choice");
        assert!(
            error.to_string().contains(&format!("linux/{other}")),
            "{error}"
        );
    }

    #[test]
    fn unsupported_manifests_are_rejected() {
        for (text, words) in [
            (r#"{"schemaVersion":1,"fsLayers":[]}"#, "schema 1"),
            (r#"{"schemaVersion":2}"#, "neither"),
            ("<html>", "manifest"),
            (
                r#"{"config":{"digest":"sha512:00"},"layers":[]}"#,
                "unsupported digest",
            ),
        ] {
            let error = parse(text.as_bytes(), "x")
                .expect_err("parsing should fail")
                .to_string();
            assert!(error.contains(words), "{error}");
        }
    }
}
