//! SELinux labels for a container and its files: the policy's defaults, overridden by `seLinuxOptions`.
//!
//! All containers have the same SELinux type. Pods are isolated from each other by their Multi-Category Security (MCS)
//! level, because a process can access a file only if the process has all of the file's categories.

use std::collections::BTreeSet;
use std::fmt;

use k8s_openapi::api::core::v1::{Container, Pod, SELinuxOptions};
use sha2::{Digest, Sha256};

use crate::spec::containers;

/// The number of MCS categories in the SELinux policies of Linux distributions.
const CATEGORIES: u32 = 1024;

/// The two categories of a pod's MCS level, in ascending order. A process can access a file only if it has both of the
/// file's categories, so a pod cannot access the files of a pod that has a different pair.
pub type Categories = [u32; 2];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    user: String,
    role: String,
    kind: String,
    /// The level part of the SELinux label, such as `s0:c1,c2`. `None` if the host's policy supports neither
    /// Multi-Level Security (MLS) nor Multi-Category Security (MCS).
    level: Option<String>,
}

impl Label {
    fn read(text: &str) -> Option<Label> {
        let mut parts = text.splitn(4, ':').map(str::to_owned);
        Some(Label {
            user: parts.next()?,
            role: parts.next()?,
            kind: parts.next()?,
            level: parts.next(),
        })
    }
}

impl fmt::Display for Label {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}:{}", self.user, self.role, self.kind)?;
        self.level
            .iter()
            .try_for_each(|level| write!(out, ":{level}"))
    }
}

/// The SELinux labels of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Labels {
    /// The SELinux label of the container's processes, or `None` if the container runs unconfined.
    pub process: Option<Label>,
    pub files: Label,
}

/// The default container labels of the host's policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    pub process: Label,
    pub files: Label,
    /// The label of image layers, which all containers can read.
    pub layers: Label,
}

/// A field of `seLinuxOptions` contains a character that is not allowed in an SELinux label.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "seLinuxOptions.{field}: {value:?} may contain only letters, digits and any of {allowed:?}"
)]
pub struct InvalidSeLinuxOption {
    field: &'static str,
    value: String,
    allowed: &'static str,
}

impl Policy {
    /// Parses the policy's `lxc_contexts` file, whose lines look like `process = "user:role:type:level"`.
    pub fn read(contexts: &str) -> Option<Policy> {
        let label = |key: &str| {
            let mut lines = contexts.lines().filter_map(|line| line.split_once('='));
            let (_, value) = lines.find(|(name, _)| name.trim() == key)?;
            Label::read(value.trim().trim_matches('"'))
        };
        Some(Policy {
            process: label("process")?,
            files: label("file")?,
            layers: label("ro_file").or_else(|| label("file"))?,
        })
    }

    /// Returns a container's labels, given its pod's MCS categories.
    ///
    /// # Errors
    /// Fails if a field of `seLinuxOptions` contains an invalid character.
    pub fn labels(
        &self,
        pod: &Pod,
        container: &Container,
        [low, high]: Categories,
    ) -> Result<Labels, InvalidSeLinuxOption> {
        let explicit = options(pod, container);
        let part = |field: &'static str, text: Option<&String>, punctuation: &'static str| {
            let fits = |character: char| {
                character.is_ascii_alphanumeric() || punctuation.contains(character)
            };
            match text.filter(|text| !text.is_empty()) {
                Some(text) if !text.chars().all(fits) => Err(InvalidSeLinuxOption {
                    field,
                    value: text.clone(),
                    allowed: punctuation,
                }),
                text => Ok(text.cloned()),
            }
        };

        let user = part(
            "user",
            explicit.and_then(|options| options.user.as_ref()),
            "_.-",
        )?;
        let role = part(
            "role",
            explicit.and_then(|options| options.role.as_ref()),
            "_.-",
        )?;
        let kind = part(
            "type",
            explicit.and_then(|options| options.type_.as_ref()),
            "_.-",
        )?;
        let level = |of: Option<&SELinuxOptions>| {
            part(
                "level",
                of.and_then(|options| options.level.as_ref()),
                "_.-:,",
            )
        };
        let own = self
            .sensitivity()
            .map(|sensitivity| format!("{sensitivity}:c{low},c{high}"));
        let level = level(explicit)?.or(level(pod_options(pod))?).or(own);
        let files = Label {
            user: user.clone().unwrap_or_else(|| self.files.user.clone()),
            level: level.clone(),
            ..self.files.clone()
        };
        let process = Label {
            user: user.unwrap_or_else(|| self.process.user.clone()),
            role: role.unwrap_or_else(|| self.process.role.clone()),
            kind: kind.unwrap_or_else(|| self.process.kind.clone()),
            level,
        };

        let context = container.security_context.as_ref();
        let is_privileged = context.is_some_and(|context| context.privileged == Some(true));
        // SELinux policies do not allow a confined container to access the host's PID or IPC namespace. A container in
        // a pod with `hostPID` or `hostIPC` therefore runs unconfined, unless it has `seLinuxOptions`.
        let shares_host_namespace = pod
            .spec
            .as_ref()
            .is_some_and(|spec| spec.host_pid == Some(true) || spec.host_ipc == Some(true));
        let is_unconfined = is_privileged || (shares_host_namespace && explicit.is_none());
        Ok(Labels {
            process: (!is_unconfined).then_some(process),
            files,
        })
    }

    /// Returns the SELinux label for files that several containers of a pod share. `includes` selects those containers.
    /// If all confined containers among them have the same MCS level, the result is their file label. Otherwise, the
    /// result is the first confined container's file label without MCS categories. Returns `None` if SELinux confines
    /// none of the containers.
    pub fn shared_label(
        &self,
        pod: &Pod,
        categories: Categories,
        includes: impl Fn(&Container) -> bool,
    ) -> Option<Label> {
        let all = containers(pod).into_iter().map(|found| found.container);
        let mut labels = all
            .filter(includes)
            .filter_map(|container| self.labels(pod, &container, categories).ok())
            .filter_map(|labels| labels.process.and(Some(labels.files)));
        let first = labels.next()?;
        Some(match labels.all(|other| other.level == first.level) {
            true => first,
            false => Label {
                level: self.sensitivity().map(str::to_owned),
                ..first
            },
        })
    }

    /// Returns the policy's lowest SELinux level, such as `s0`, without any MCS categories.
    fn sensitivity(&self) -> Option<&str> {
        self.process.level.as_deref()?.split([':', '-']).next()
    }
}

fn pod_options(pod: &Pod) -> Option<&SELinuxOptions> {
    let context = pod.spec.as_ref()?.security_context.as_ref()?;
    context.se_linux_options.as_ref()
}

/// Returns the container's `seLinuxOptions`, or the pod's options if the container has none. Returns `None` if the
/// options are empty.
pub fn options<'a>(pod: &'a Pod, container: &'a Container) -> Option<&'a SELinuxOptions> {
    let own = container.security_context.as_ref();
    let own = own.and_then(|context| context.se_linux_options.as_ref());
    own.or(pod_options(pod))
        .filter(|options| **options != SELinuxOptions::default())
}

/// Returns the pairs of SELinux MCS categories that the pod or its containers set explicitly in `seLinuxOptions.level`.
pub fn explicit_categories(pod: &Pod) -> BTreeSet<Categories> {
    let pair = |options: &SELinuxOptions| {
        let (_, categories) = options.level.as_deref()?.split_once(":c")?;
        let (one, other) = categories.split_once(",c")?;
        let one: u32 = one.parse().ok()?;
        let other: u32 = other.parse().ok()?;
        Some([one.min(other), one.max(other)])
    };
    let all = containers(pod);
    let explicit = all
        .iter()
        .filter_map(|found| options(pod, &found.container));
    explicit.chain(pod_options(pod)).filter_map(pair).collect()
}

/// Returns a pair of SELinux MCS categories for a new pod that is not in `in_use`. The choice depends on the pod UID,
/// so that a new pod is unlikely to get the categories of a deleted pod. Those categories would give it access to any
/// files that the deleted pod left behind.
pub fn free_categories(uid: &str, in_use: &BTreeSet<Categories>) -> Option<Categories> {
    let digest = Sha256::digest(uid.as_bytes());
    let first = u32::from_be_bytes([0, digest[0], digest[1], digest[2]]);
    let numbers = (0..CATEGORIES * CATEGORIES).map(|step| first + step);
    numbers
        .map(|number| (number / CATEGORIES % CATEGORIES, number % CATEGORIES))
        .filter(|(one, other)| one != other)
        .map(|(one, other)| [one.min(other), one.max(other)])
        .find(|pair| !in_use.contains(pair))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const CONTEXTS: &str =
        "process = \"u:r:container_t:s0\"\nro_file = \"u:o:ro_t:s0\"\nfile = \"u:o:file_t:s0\"\n";

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"spec": spec})).unwrap()
    }

    /// Formats the process label and the file label of a container.
    fn labels(contexts: &str, mut spec: Value, own: Value) -> Result<String, InvalidSeLinuxOption> {
        spec["containers"] = json!([{"name": "a", "securityContext": own}]);
        let pod = pod(spec);
        let policy = Policy::read(contexts).unwrap();
        let labels = policy.labels(&pod, &containers(&pod)[0].container, [1, 2])?;
        let process = labels
            .process
            .map_or("-".to_owned(), |label| label.to_string());
        Ok(format!("{process} {}", labels.files))
    }

    #[test]
    fn options_override_policy_defaults() {
        let explicit = |options: Value| json!({"seLinuxOptions": options});
        let pod_spec = json!({"securityContext": explicit(json!({"level": "s0:c7", "type": "t"}))});
        let all = explicit(json!({"user": "x", "role": "y", "type": "z", "level": "s0:c8,c9"}));
        for (spec, own, expected) in [
            (
                json!({}),
                json!({}),
                "u:r:container_t:s0:c1,c2 u:o:file_t:s0:c1,c2",
            ),
            (pod_spec.clone(), json!({}), "u:r:t:s0:c7 u:o:file_t:s0:c7"),
            (pod_spec.clone(), all, "x:y:z:s0:c8,c9 x:o:file_t:s0:c8,c9"),
            (
                pod_spec.clone(),
                explicit(json!({"role": "y"})),
                "u:y:container_t:s0:c7 u:o:file_t:s0:c7",
            ),
            (pod_spec, json!({"privileged": true}), "- u:o:file_t:s0:c7"),
            (
                json!({"hostPID": true}),
                explicit(json!({})),
                "- u:o:file_t:s0:c1,c2",
            ),
            (
                json!({"hostIPC": true}),
                explicit(json!({"type": "t"})),
                "u:r:t:s0:c1,c2 u:o:file_t:s0:c1,c2",
            ),
        ] {
            assert_eq!(labels(CONTEXTS, spec, own).unwrap(), expected);
        }

        let plain = labels(&CONTEXTS.replace(":s0", ""), json!({}), json!({}));
        assert_eq!(plain.unwrap(), "u:r:container_t u:o:file_t");
        for (field, text) in [("type", "t:s0"), ("level", "s0\",rw")] {
            let error = labels(CONTEXTS, json!({}), explicit(json!({field: text}))).unwrap_err();
            assert!(
                error
                    .to_string()
                    .starts_with(&format!("seLinuxOptions.{field}: "))
            );
        }
        assert_eq!(Policy::read(CONTEXTS).unwrap().layers.kind, "ro_t");
        assert_eq!(Policy::read("process = \"u:r:t\""), None);
    }

    #[test]
    fn shared_label_is_accessible_to_all_containers() {
        let pod = pod(json!({"containers": [{"name": "a"}, {"name": "b"},
            {"name": "other", "securityContext": {"seLinuxOptions": {"level": "s0:c9,c3"}}},
            {"name": "privileged", "securityContext": {"privileged": true}}]}));
        let common = |names: &[&str]| {
            let includes = |container: &Container| names.contains(&container.name.as_str());
            let label = Policy::read(CONTEXTS)
                .unwrap()
                .shared_label(&pod, [1, 2], includes);
            label.map(|label| label.level.unwrap())
        };
        assert_eq!(common(&["a", "b"]).unwrap(), "s0:c1,c2");
        assert_eq!(common(&["other", "privileged"]).unwrap(), "s0:c9,c3");
        assert_eq!(common(&["a", "other"]).unwrap(), "s0");
        assert_eq!(common(&["privileged"]), None);
        assert_eq!(explicit_categories(&pod), [[3, 9]].into());
    }

    #[test]
    fn no_two_pods_get_the_same_categories() {
        let mut in_use = BTreeSet::new();
        for _ in 0..1100 {
            let [low, high] = free_categories("uid", &in_use).unwrap();
            assert!(low < high && high < CATEGORIES);
            assert!(in_use.insert([low, high]));
        }
        let first = |uid| free_categories(uid, &BTreeSet::new());
        assert_ne!(first("one"), first("other"));
    }
}
