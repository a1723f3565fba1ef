//! Parses and normalizes image references.

use std::fmt;

use crate::error::{ImageError, ReferenceError};

/// A normalized image reference: registry, repository, and a tag or digest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reference {
    /// Registry host and port. Defaults to `docker.io`.
    pub registry: String,
    /// Repository path. Official Docker Hub images get the `library/` prefix.
    pub repository: String,
    /// The tag. Defaults to `latest` if the reference has neither a tag nor a digest.
    pub tag: Option<String>,
    pub digest: Option<String>,
}

pub(crate) const DEFAULT_REGISTRY: &str = "docker.io";
/// Maximum length of a full name, from the OCI distribution spec.
const MAX_NAME_BYTES: usize = 255;
const MAX_TAG_BYTES: usize = 128;

impl Reference {
    /// Parses and normalizes a reference. For example, `nginx` becomes `docker.io/library/nginx:latest`.
    pub fn parse(text: &str) -> Result<Self, ImageError> {
        let invalid = |cause| ImageError::InvalidReference {
            reference: text.to_string(),
            cause,
        };
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => {
                if !is_digest(digest) {
                    return Err(invalid(ReferenceError::InvalidDigest));
                }
                (rest, Some(digest.to_string()))
            }
            None => (text, None),
        };

        // A colon after the last slash starts the tag. A colon before the last slash starts the registry port.
        let (name, tag) = match rest.rfind(':') {
            Some(colon) if !rest[colon..].contains('/') => {
                (&rest[..colon], Some(rest[colon + 1..].to_string()))
            }
            _ => (rest, None),
        };
        if tag.as_deref().is_some_and(|t| !is_tag(t)) {
            return Err(invalid(ReferenceError::InvalidTag));
        }

        let (registry, path) = match name.split_once('/') {
            Some((first, path))
                if first.contains('.') || first.contains(':') || first == "localhost" =>
            {
                (first.to_string(), path.to_string())
            }
            _ => (DEFAULT_REGISTRY.to_string(), name.to_string()),
        };
        let registry = match registry.as_str() {
            "index.docker.io" | "registry-1.docker.io" => DEFAULT_REGISTRY.to_string(),
            _ => registry,
        };
        let repository = if registry == DEFAULT_REGISTRY && !path.is_empty() && !path.contains('/')
        {
            format!("library/{path}")
        } else {
            path
        };
        if repository.len() + registry.len() > MAX_NAME_BYTES {
            return Err(invalid(ReferenceError::NameTooLong));
        }

        if !is_registry(&registry) {
            return Err(invalid(ReferenceError::InvalidRegistry));
        }
        if repository.bytes().any(|b| b.is_ascii_uppercase()) {
            return Err(invalid(ReferenceError::UppercaseRepository));
        }

        if !is_repository(&repository) {
            return Err(invalid(ReferenceError::InvalidRepository));
        }
        let tag = match (tag, &digest) {
            (None, None) => Some("latest".to_string()),
            (tag, _) => tag,
        };
        Ok(Reference {
            registry,
            repository,
            tag,
            digest,
        })
    }

    /// Returns the value that identifies the image in a manifest request to the registry: the digest if the image
    /// reference has one, otherwise the tag.
    pub(crate) fn version(&self) -> &str {
        self.digest
            .as_deref()
            .or(self.tag.as_deref())
            .unwrap_or("latest")
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.registry, self.repository)?;
        if let Some(tag) = &self.tag {
            write!(out, ":{tag}")?;
        }
        if let Some(digest) = &self.digest {
            write!(out, "@{digest}")?;
        }
        Ok(())
    }
}

fn is_registry(text: &str) -> bool {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() => (host, Some(port)),
        _ => (text, None),
    };
    if port.is_some_and(|p| p.parse::<u16>().is_err()) {
        return false;
    }
    if host.starts_with('[') {
        return host.ends_with(']');
    }
    !host.is_empty()
        && host.split('.').all(|label| {
            !label.is_empty()
                && !label.starts_with('-')
                && !label.ends_with('-')
                && label
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b == b'-')
        })
}

/// Returns true for a valid repository path. The path consists of slash-separated components. Within a component, runs
/// of lowercase letters and digits may be joined by `.`, `_`, `__` or dashes.
fn is_repository(text: &str) -> bool {
    !text.is_empty()
        && text.split('/').all(|part| {
            let mut separator = String::new();
            let mut seen_word = false;
            for character in part.chars() {
                if character.is_ascii_lowercase() || character.is_ascii_digit() {
                    if !is_separator(&separator) || (!seen_word && !separator.is_empty()) {
                        return false;
                    }
                    separator.clear();
                    seen_word = true;
                } else if matches!(character, '.' | '_' | '-') {
                    separator.push(character);
                } else {
                    return false;
                }
            }
            seen_word && separator.is_empty()
        })
}

fn is_separator(text: &str) -> bool {
    matches!(text, "" | "." | "_" | "__") || text.bytes().all(|b| b == b'-')
}

fn is_tag(text: &str) -> bool {
    !text.is_empty()
        && text.len() <= MAX_TAG_BYTES
        && !text.starts_with(['.', '-'])
        && text
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-'))
}

pub(crate) fn is_digest(text: &str) -> bool {
    text.strip_prefix("sha256:").is_some_and(|hex| {
        hex.len() == 64
            && hex
                .bytes()
                .all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalized(text: &str) -> String {
        match Reference::parse(text) {
            Ok(reference) => reference.to_string(),
            Err(error) => format!("! {error}"),
        }
    }

    #[test]
    fn normalization_matches_docker() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for (written, expected) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("nginx:1.27", "docker.io/library/nginx:1.27"),
            ("bitnami/redis", "docker.io/bitnami/redis:latest"),
            ("index.docker.io/nginx", "docker.io/library/nginx:latest"),
            ("localhost/a", "localhost/a:latest"),
            ("localhost:5000/a/b:v1", "localhost:5000/a/b:v1"),
            ("quay.io/a__b/c-d.e", "quay.io/a__b/c-d.e:latest"),
            ("trireme.local/hello:1", "trireme.local/hello:1"),
        ] {
            assert_eq!(normalized(written), expected);
        }
        assert_eq!(
            normalized(&format!("reg.io/a:v1@{digest}")),
            format!("reg.io/a:v1@{digest}")
        );
        assert_eq!(
            normalized(&format!("reg.io/a@{digest}")),
            format!("reg.io/a@{digest}")
        );
    }

    #[test]
    fn malformed_names_are_rejected() {
        for wrong in [
            "",
            ":",
            "Nginx",
            "a//b",
            "a/",
            "nginx:",
            "nginx:-x",
            "nginx@sha256:12",
            "reg.io/../etc",
            "reg.io:99999/a",
            "a___b",
            "-a",
            "a b",
        ] {
            assert!(
                matches!(
                    Reference::parse(wrong),
                    Err(ImageError::InvalidReference { .. })
                ),
                "{wrong:?} was accepted as {}",
                normalized(wrong)
            );
        }
    }
}
