//! The objects that apply to a workload.

use k8s_openapi::api::rbac::v1::Subject;
use serde::Deserialize;
use serde_json::Value;
use trireme_model::istio::{AuthorizationPolicySpec, MatchLabelsSelector, PeerAuthenticationSpec};
use trireme_model::{ambient, meta};

use super::decoded::Spec;
use super::{
    Autoscaler, Budget, Claim, Decoded, DestinationRule, Manifests, NetworkPolicy, Service,
    Workload, is_empty, is_shared_claim, unsigned,
};

/// The namespace whose policies apply to the whole mesh, and in which the gateway runs.
pub const MESH_NAMESPACE: &str = trireme_model::istio::mesh_config::NAMESPACE;
/// The label or annotation that enables or disables the sidecar of one pod.
pub const INJECT_LABEL: &str = "sidecar.istio.io/inject";

/// The subjects of a RoleBinding or a ClusterRoleBinding.
#[derive(Deserialize)]
struct Binding {
    subjects: Vec<Subject>,
}

/// The traffic for which a NetworkPolicy isolates pods.
#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Ingress,
    Egress,
}

impl NetworkPolicy<'_> {
    pub(crate) fn isolates(&self, direction: Direction) -> bool {
        let name = match direction {
            Direction::Ingress => "Ingress",
            Direction::Egress => "Egress",
        };
        self.spec
            .policy_types
            .iter()
            .flatten()
            .any(|policy_type| policy_type == name)
    }

    pub(crate) fn has_rules(&self, direction: Direction) -> bool {
        match direction {
            Direction::Ingress => !is_empty(&self.spec.ingress),
            Direction::Egress => !is_empty(&self.spec.egress),
        }
    }
}

/// The spec of an Istio policy that selects pods.
pub(crate) trait MeshPolicy: Spec {
    fn selector(&self) -> Option<&MatchLabelsSelector>;
}

impl MeshPolicy for AuthorizationPolicySpec {
    fn selector(&self) -> Option<&MatchLabelsSelector> {
        self.selector.as_ref()
    }
}

impl MeshPolicy for PeerAuthenticationSpec {
    fn selector(&self) -> Option<&MatchLabelsSelector> {
        self.selector.as_ref()
    }
}

impl Manifests {
    pub(crate) fn in_namespace<'a>(
        &'a self,
        kind: &str,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Value> + use<'a> {
        self.of_kind(kind)
            .filter(move |object| meta::namespace(object) == namespace)
    }

    pub(crate) fn services_of(&self, workload: &Workload) -> Vec<Service<'_>> {
        self.all()
            .filter(|service| workload.is_behind(*service))
            .collect()
    }

    pub(crate) fn budgets_of<'a>(&'a self, workload: &Workload<'a>) -> Vec<Budget<'a>> {
        self.all_in(workload.namespace())
            .filter(|budget: &Budget| workload.matches(budget.spec.selector.as_ref()))
            .collect()
    }

    /// Returns true if the input binds a role to the ServiceAccount of a workload.
    pub(crate) fn has_role_binding(&self, workload: &Workload) -> bool {
        let account = workload.pod_spec().service_account_name.as_ref();
        self.skipped
            .values()
            .filter_map(|source| Binding::deserialize(&source.object).ok())
            .flat_map(|binding| binding.subjects)
            .any(|subject| subject.kind == "ServiceAccount" && Some(&subject.name) == account)
    }

    /// Returns the NetworkPolicies that isolate a workload in one direction.
    pub(crate) fn network_policies_of<'a>(
        &'a self,
        workload: &Workload<'a>,
        direction: Direction,
    ) -> Vec<NetworkPolicy<'a>> {
        self.all_in(workload.namespace())
            .filter(|policy: &NetworkPolicy| policy.isolates(direction))
            .filter(|policy| workload.matches(policy.spec.pod_selector.as_ref()))
            .collect()
    }

    /// Returns the Istio policies of a kind that apply to a workload, the most specific one first.
    pub(crate) fn mesh_policies_of<S: MeshPolicy>(
        &self,
        workload: &Workload,
    ) -> Vec<Decoded<'_, S>> {
        let mut policies: Vec<Decoded<S>> = self
            .all()
            .filter(|policy| workload.has_mesh_policy(*policy))
            .collect();
        policies.sort_by_key(|policy| {
            (
                policy.namespace() == MESH_NAMESPACE,
                policy.spec.selector().is_none(),
            )
        });
        policies
    }

    /// Returns the DestinationRules for the Service with this ID. Those with a wildcard host come last.
    pub(crate) fn destination_rules_of(&self, service: &str) -> Vec<DestinationRule<'_>> {
        let Some(object) = self.object("Service", service) else {
            return Vec::new();
        };
        let full_name = format!(
            "{}.{}.svc.cluster.local",
            meta::name(object),
            meta::namespace(object)
        );
        let exact = self.all().filter(|rule: &DestinationRule| {
            self.id_of_host(&rule.spec.host, rule.namespace()) == service
        });
        let wildcards = self.all().filter(|rule: &DestinationRule| {
            let suffix = rule.spec.host.strip_prefix('*');
            suffix.is_some_and(|suffix| full_name.ends_with(suffix))
        });
        exact.chain(wildcards).collect()
    }

    /// Returns true if a sidecar or the node proxy handles the traffic of a workload's pods.
    pub fn is_meshed(&self, workload: &Workload) -> bool {
        let namespace = self.namespace_object(workload.namespace());
        let pod_label = |key| workload.labels().get(key).map(String::as_str);
        let has_sidecar = match pod_label(INJECT_LABEL).or(workload.annotation(INJECT_LABEL)) {
            Some(value) => value == "true",
            None => {
                meta::label(namespace, "istio-injection") == Some("enabled")
                    || meta::label(namespace, "istio.io/rev").is_some()
            }
        };
        let mode = pod_label(ambient::LABEL).or(meta::label(namespace, ambient::LABEL));
        has_sidecar || mode == Some(ambient::AMBIENT)
    }

    /// Returns the workload that an object scales, if it is a HorizontalPodAutoscaler of the manifests.
    pub fn scale_target(&self, object: &Value) -> Option<Workload<'_>> {
        let autoscaler: Autoscaler = self.get(&self.id(object))?;
        let name = &autoscaler.spec.scale_target_ref.name;
        let workload = self.workload(&self.id_in(autoscaler.namespace(), name))?;
        (meta::kind(object) == meta::kind(autoscaler.object) && workload.is_scaled_by(autoscaler))
            .then_some(workload)
    }

    pub(crate) fn autoscaler_of(&self, workload: &Workload) -> Option<Autoscaler<'_>> {
        self.all()
            .find(|autoscaler| workload.is_scaled_by(*autoscaler))
    }

    /// Returns the fewest replicas that a workload can have.
    pub fn min_replicas(&self, workload: &Workload) -> u64 {
        match self.autoscaler_of(workload) {
            // An autoscaler ignores a workload without replicas.
            Some(autoscaler) if workload.has_replicas() => {
                unsigned(autoscaler.spec.min_replicas).unwrap_or(1)
            }
            _ => workload.replicas(),
        }
    }

    pub(crate) fn max_replicas(&self, workload: &Workload) -> u64 {
        let limit = self
            .autoscaler_of(workload)
            .map(|autoscaler| autoscaler.spec.max_replicas);
        unsigned(limit).unwrap_or(0).max(workload.replicas())
    }

    /// Returns the claims that all pods of a workload share.
    pub(crate) fn claims_of(&self, workload: &Workload) -> Vec<Claim<'_>> {
        workload
            .volumes()
            .iter()
            .filter_map(|volume| volume.persistent_volume_claim.as_ref())
            .filter_map(|source| self.get(&self.id_in(workload.namespace(), &source.claim_name)))
            .collect()
    }

    /// Returns those of the [`Manifests::claims_of`] a workload whose volumes only one node can use at a time.
    pub(crate) fn exclusive_claims_of(&self, workload: &Workload) -> Vec<Claim<'_>> {
        let mut claims = self.claims_of(workload);
        claims.retain(|claim| !is_shared_claim(claim.spec));
        claims
    }
}

impl Workload<'_> {
    fn is_scaled_by(&self, autoscaler: Autoscaler) -> bool {
        let target = &autoscaler.spec.scale_target_ref;
        target.name == meta::name(self.object)
            && target.kind == meta::kind(self.object)
            && autoscaler.namespace() == self.namespace()
    }

    /// Returns true if an Istio policy applies to the pods. One in the mesh's root namespace applies in all namespaces.
    pub(crate) fn has_mesh_policy(&self, policy: Decoded<impl MeshPolicy>) -> bool {
        [MESH_NAMESPACE, self.namespace()].contains(&policy.namespace())
            && policy
                .spec
                .selector()
                .is_none_or(|selector| self.has_labels(&selector.match_labels))
    }
}
