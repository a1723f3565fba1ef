//! Current and former Kubernetes resources that Trireme does not serve. The 404 response for each of them suggests an
//! alternative.

use trireme_model::kinds::Kinds;

/// The Kubernetes resources that Trireme does not serve, as (group, resource, suggested alternative). An empty resource
/// stands for the whole group.
const UNSUPPORTED: &[(&str, &str, &str)] = &[
    (
        "resource.k8s.io",
        "devicetaintrules",
        "drivers set device taints in their ResourceSlices instead",
    ),
    (
        "storagemigration.k8s.io",
        "",
        "no migration is needed: objects are converted to the current version when they are read",
    ),
    (
        "internal.apiserver.k8s.io",
        "",
        "servers negotiate the storage format automatically; run `trireme status` to see the cluster version",
    ),
    (
        "coordination.k8s.io",
        "leasecandidates",
        "servers elect their leader with Raft, and other components use Leases",
    ),
    (
        "policy",
        "podsecuritypolicies",
        "use Pod Security Admission instead: set the namespace label pod-security.kubernetes.io/enforce, warn or \
         audit",
    ),
    (
        "custom.metrics.k8s.io",
        "",
        "install a metrics adapter that registers an APIService for this group",
    ),
    (
        "external.metrics.k8s.io",
        "",
        "install a metrics adapter that registers an APIService for this group",
    ),
];

/// The legacy group whose kinds have since moved to groups of their own.
const EXTENSIONS_GROUP: &str = "extensions";

/// Returns a hint about what to use instead of a resource that is not served, or `None` if there is no hint. An empty
/// `plural` refers to the whole API group.
pub fn alternative_for(kinds: &Kinds, group: &str, version: &str, plural: &str) -> Option<String> {
    let is_match =
        |entry: &&(&str, &str, &str)| entry.0 == group && (entry.1.is_empty() || entry.1 == plural);
    if let Some((_, _, alternative)) = UNSUPPORTED.iter().find(is_match) {
        return Some((*alternative).to_owned());
    }
    let found = match group {
        EXTENSIONS_GROUP => kinds.all().iter().find(|kind| kind.plural() == plural),
        _ => kinds.find(group, "", plural),
    };
    let found = found.filter(|kind| (kind.group(), kind.version()) != (group, version))?;
    Some(format!("{plural} are served as {}", found.api_version()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The resources that kube-apiserver 1.36 serves by default: each group version, followed by its resources with
    /// their subresources. The groups `admissionregistration.k8s.io`, `certificates.k8s.io` and
    /// `flowcontrol.apiserver.k8s.io` are omitted.
    const KUBERNETES: &str = include_str!("kubernetes.txt");

    #[test]
    fn kubernetes_resources_are_served_or_have_an_alternative() {
        let kinds = Kinds::built_in();
        let mut group = "";
        let mut version = "";
        let mut served = 0;
        for line in KUBERNETES.lines() {
            let Some(resource) = line.strip_prefix(' ') else {
                (group, version) = line.split_once('/').unwrap_or(("", line));
                continue;
            };
            let mut words = resource.split(' ');
            let plural = words.next().unwrap_or_default();
            let Some(kind) = kinds.find(group, version, plural) else {
                let alternative = alternative_for(&kinds, group, version, plural);
                assert!(
                    alternative.is_some(),
                    "{plural} in {group}/{version} is not served and has no alternative"
                );
                continue;
            };
            served += 1;
            let subresources: Vec<&str> = kind
                .subresources()
                .iter()
                .map(|subresource| subresource.name)
                .collect();
            assert_eq!(subresources, words.collect::<Vec<_>>(), "{kind:?}");
        }
        assert!(served > 50, "only {served} Kubernetes resources are served");
    }

    #[test]
    fn moved_resources_point_to_their_current_version() {
        let kinds = Kinds::built_in();
        let hint = |group, version, plural| alternative_for(&kinds, group, version, plural);
        let expected = |text: &str| Some(text.to_owned());
        assert_eq!(
            hint("extensions", "v1beta1", "deployments"),
            expected("deployments are served as apps/v1")
        );
        assert_eq!(
            hint("batch", "v1beta1", "cronjobs"),
            expected("cronjobs are served as batch/v1")
        );
        assert_eq!(
            hint("resource.k8s.io", "v1beta1", "resourceclaims"),
            expected("resourceclaims are served as resource.k8s.io/v1")
        );
        assert_eq!(hint("apps", "v1", "deployments"), None);
        assert_eq!(hint("example.com", "v1", "tabs"), None);
        for (group, plural, _) in UNSUPPORTED {
            let is_served = kinds.find(group, "", plural).is_some();
            assert!(
                !is_served,
                "{plural} in {group} is listed as unsupported but is served"
            );
        }
    }
}
