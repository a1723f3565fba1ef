//! What Kubernetes serves, or served, and this program does not: each with what serves the purpose here. Whoever asks for it
//! is told so, beside that it is not found.

use super::Kinds;

/// Group, resource (empty: all of the group), and what there is instead.
const ABSENT: &[(&str, &str, &str)] = &[
    (
        "resource.k8s.io",
        "devicetaintrules",
        "drivers taint their devices themselves, in their ResourceSlices",
    ),
    (
        "storagemigration.k8s.io",
        "",
        "nothing has to be migrated: objects are brought to today's form whenever they are read",
    ),
    (
        "internal.apiserver.k8s.io",
        "",
        "servers agree by themselves on the form in which they keep objects; see trireme status",
    ),
    (
        "coordination.k8s.io",
        "leasecandidates",
        "the servers elect their leader by themselves, and other programs theirs by Leases",
    ),
    (
        "policy",
        "podsecuritypolicies",
        "what pods may ask for follows from their namespace's labels pod-security.kubernetes.io/enforce, warn and audit",
    ),
    (
        "gateway.networking.k8s.io",
        "tcproutes",
        "Istio's Gateway with a VirtualService leads plain connections into the cluster",
    ),
    (
        "custom.metrics.k8s.io",
        "",
        "an adapter has to be installed, which registers itself by an APIService",
    ),
    (
        "external.metrics.k8s.io",
        "",
        "an adapter has to be installed, which registers itself by an APIService",
    ),
];

/// Where the first kinds beside the core group were, until each got a group of its own.
const FORMER: &str = "extensions";

/// What serves the purpose of something that is not served; `None` where nothing is known of it. An empty `plural` asks about
/// the group.
pub fn instead(kinds: &Kinds, group: &str, version: &str, plural: &str) -> Option<String> {
    let is_meant = |absent: &&(&str, &str, &str)| {
        absent.0 == group && (absent.1.is_empty() || absent.1 == plural)
    };
    if let Some((_, _, why)) = ABSENT.iter().find(is_meant) {
        return Some((*why).to_owned());
    }
    let found = match group {
        FORMER => kinds.all().iter().find(|kind| kind.plural() == plural),
        _ => kinds.find(group, "", plural),
    };
    let found = found.filter(|kind| (kind.group(), kind.version()) != (group, version))?;
    Some(format!("{plural} are served as {}", found.api_version()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What kube-apiserver 1.36 serves when nobody asks for more: group and version, then the resources with their parts.
    /// Left out are the groups admissionregistration.k8s.io, certificates.k8s.io and flowcontrol.apiserver.k8s.io.
    const KUBERNETES: &str = include_str!("kubernetes.txt");

    #[test]
    fn what_kubernetes_serves_is_served_or_has_its_reason() {
        let kinds = Kinds::built_in();
        let (mut group, mut version, mut served) = ("", "", 0);
        for line in KUBERNETES.lines() {
            let Some(resource) = line.strip_prefix(' ') else {
                (group, version) = line.split_once('/').unwrap_or(("", line));
                continue;
            };
            let mut words = resource.split(' ');
            let plural = words.next().unwrap_or_default();
            let Some(kind) = kinds.find(group, version, plural) else {
                let why = instead(&kinds, group, version, plural);
                assert!(why.is_some(), "{plural} of {group}/{version}");
                continue;
            };
            served += 1;
            let parts: Vec<&str> = kind.subresources().iter().map(|part| part.name).collect();
            assert_eq!(parts, words.collect::<Vec<_>>(), "{kind:?}");
        }
        assert!(served > 50, "only {served} resources");
    }

    #[test]
    fn what_is_served_elsewhere_is_named() {
        let kinds = Kinds::built_in();
        let told = |group, version, plural| instead(&kinds, group, version, plural);
        let named = |text: &str| Some(text.to_owned());
        assert_eq!(
            told("extensions", "v1beta1", "deployments"),
            named("deployments are served as apps/v1")
        );
        assert_eq!(
            told("batch", "v1beta1", "cronjobs"),
            named("cronjobs are served as batch/v1")
        );
        assert_eq!(
            told("resource.k8s.io", "v1beta1", "resourceclaims"),
            named("resourceclaims are served as resource.k8s.io/v1")
        );
        assert_eq!(told("apps", "v1", "deployments"), None);
        assert_eq!(told("example.com", "v1", "tabs"), None);
        for (group, plural, _) in ABSENT {
            let is_served = kinds.find(group, "", plural).is_some();
            assert!(!is_served, "{plural} of {group} are served");
        }
    }
}
