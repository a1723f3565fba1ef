//! Parses the Pod Security labels of a namespace.

use std::fmt;

use trireme_model::Value;
use trireme_model::status::FieldError;

/// Common prefix of the Pod Security labels.
pub(super) const PREFIX: &str = "pod-security.kubernetes.io/";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Privileged,
    Baseline,
    Restricted,
}

impl Level {
    fn parse(text: &str) -> Option<Level> {
        match text {
            "privileged" => Some(Level::Privileged),
            "baseline" => Some(Level::Baseline),
            "restricted" => Some(Level::Restricted),
            _ => None,
        }
    }
}

/// A Pod Security level at a specific Kubernetes version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Standard {
    pub level: Level,
    /// The minor version of Kubernetes 1.x. `None` means `latest`.
    pub minor: Option<u32>,
}

const PRIVILEGED: Standard = Standard {
    level: Level::Privileged,
    minor: None,
};

impl fmt::Display for Standard {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.level {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        };
        match self.minor {
            Some(minor) => write!(formatter, "{level}:v1.{minor}"),
            None => write!(formatter, "{level}:latest"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Policy {
    pub enforce: Standard,
    pub audit: Standard,
    pub warn: Standard,
}

fn version(text: &str) -> Option<Option<u32>> {
    if text == "latest" {
        return Some(None);
    }
    let digits = text.strip_prefix("v1.")?;
    let canonical = digits == "0" || !digits.starts_with('0');
    let minor: u32 = digits.parse().ok()?;
    (canonical && digits.bytes().all(|byte| byte.is_ascii_digit())).then_some(Some(minor))
}

impl Policy {
    /// Parses a namespace's labels, and returns the policy and any validation errors. An invalid level falls back to
    /// `restricted` in the `enforce` mode, and to `privileged` in the `audit` and `warn` modes.
    pub fn of(namespace: &Value) -> (Policy, Vec<FieldError>) {
        let labels = &namespace["metadata"]["labels"];
        let mut errors = Vec::new();
        let mut read = |mode: &str, fallback: Level| {
            let level_key = format!("{PREFIX}{mode}");
            let version_key = format!("{PREFIX}{mode}-version");
            let mut add_error = |key: &str, value: &str, detail: &str| {
                let field = format!("metadata.labels[{key}]");
                errors.push(FieldError::invalid(field, value, detail));
            };
            let mut standard = PRIVILEGED;
            let level = labels[&level_key].as_str();
            if let Some(text) = level {
                standard.level = Level::parse(text).unwrap_or_else(|| {
                    add_error(
                        &level_key,
                        text,
                        "must be one of privileged, baseline, restricted",
                    );
                    fallback
                });
            }
            let version_label = labels[&version_key].as_str();
            if let Some(text) = version_label {
                standard.minor = version(text).unwrap_or_else(|| {
                    add_error(&version_key, text, "must be \"latest\" or \"v1.x\"");
                    None
                });
            }
            let is_valid = level.is_some_and(|text| Level::parse(text).is_some());
            (standard, level.is_some(), version_label.is_some(), is_valid)
        };

        let (enforce, _, _, is_valid) = read("enforce", Level::Restricted);
        let (audit, ..) = read("audit", Level::Privileged);
        let (mut warn, has_level, has_version, _) = read("warn", Level::Privileged);
        // If the namespace has no `warn` label, warn at the level of its `enforce` label.
        if !has_level && is_valid && enforce.level > warn.level {
            warn.level = enforce.level;
            if !has_version {
                warn.minor = enforce.minor;
            }
        }

        let policy = Policy {
            enforce,
            audit,
            warn,
        };
        (policy, errors)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(labels: Value) -> (String, Vec<String>) {
        let (policy, errors) = Policy::of(&json!({"metadata": {"labels": labels}}));
        let Policy {
            enforce,
            audit,
            warn,
        } = policy;
        let fields = errors.into_iter().map(|error| error.field).collect();
        (format!("{enforce} {audit} {warn}"), fields)
    }

    #[test]
    fn labels_select_enforce_audit_and_warn_levels() {
        assert_eq!(
            read(json!({})).0,
            "privileged:latest privileged:latest privileged:latest"
        );
        let enforced = json!({"pod-security.kubernetes.io/enforce": "baseline",
            "pod-security.kubernetes.io/enforce-version": "v1.30"});
        assert_eq!(
            read(enforced).0,
            "baseline:v1.30 privileged:latest baseline:v1.30"
        );

        let quiet = json!({"pod-security.kubernetes.io/enforce": "restricted",
            "pod-security.kubernetes.io/warn": "privileged", "pod-security.kubernetes.io/audit": "baseline"});
        assert_eq!(
            read(quiet).0,
            "restricted:latest baseline:latest privileged:latest"
        );

        let (policy, errors) = read(json!({"pod-security.kubernetes.io/enforce": "strict",
            "pod-security.kubernetes.io/warn-version": "v1.07"}));
        assert_eq!(
            policy,
            "restricted:latest privileged:latest privileged:latest"
        );
        assert_eq!(
            errors,
            [
                "metadata.labels[pod-security.kubernetes.io/enforce]",
                "metadata.labels[pod-security.kubernetes.io/warn-version]"
            ]
        );
    }
}
