//! The objects that apply to a workload.

use serde_json::Value;
use trireme_model::{ambient, meta};

use super::{Autoscaler, Budget, Claim, Manifests, Service, Workload, is_shared, unsigned};
use crate::json::{items, text};

/// The namespace whose policies apply to the whole mesh, and in which the gateway runs.
pub const MESH_NAMESPACE: &str = "istio-system";
/// The label or annotation that enables or disables the sidecar of one pod.
pub const INJECT_LABEL: &str = "sidecar.istio.io/inject";
/// The kinds that configure admission webhooks.
pub const WEBHOOK_KINDS: [&str; 2] = [
    "MutatingWebhookConfiguration",
    "ValidatingWebhookConfiguration",
];

/// One entry of a webhook configuration.
pub(crate) struct Webhook<'a> {
    pub(crate) configuration: &'a Value,
    /// The path of the entry.
    pub(crate) path: String,
    pub(crate) spec: &'a Value,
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
        let account = workload.pod_spec().service_account_name.as_deref();
        self.skipped
            .values()
            .flat_map(|source| items(&source.object["subjects"]))
            .any(|subject| {
                subject["kind"] == "ServiceAccount" && subject["name"].as_str() == account
            })
    }

    /// Returns the NetworkPolicies that isolate a workload for the `policy_type` `Ingress` or `Egress`.
    pub(crate) fn network_policies_of<'a>(
        &'a self,
        workload: &Workload<'a>,
        policy_type: &str,
    ) -> Vec<&'a Value> {
        self.in_namespace("NetworkPolicy", workload.namespace())
            .filter(|policy| {
                items(&policy["spec"]["policyTypes"])
                    .iter()
                    .any(|name| name == policy_type)
            })
            .filter(|policy| workload.matches_json(&policy["spec"]["podSelector"]))
            .collect()
    }

    /// Returns the Istio policies of a kind that apply to a workload, the most specific one first.
    pub(crate) fn mesh_policies_of(&self, kind: &str, workload: &Workload) -> Vec<&Value> {
        let mut policies: Vec<&Value> = self
            .of_kind(kind)
            .filter(|policy| workload.has_mesh_policy(policy))
            .collect();
        policies.sort_by_key(|policy| {
            (
                meta::namespace(policy) == MESH_NAMESPACE,
                policy["spec"]["selector"].is_null(),
            )
        });
        policies
    }

    /// Returns the DestinationRules for the Service with this ID. Those with a wildcard host come last.
    pub(crate) fn destination_rules_of(&self, service: &str) -> Vec<&Value> {
        let Some(object) = self.object("Service", service) else {
            return Vec::new();
        };
        let full_name = format!(
            "{}.{}.svc.cluster.local",
            meta::name(object),
            meta::namespace(object)
        );
        let exact = self.of_kind("DestinationRule").filter(|rule| {
            self.id_of_host(text(&rule["spec"]["host"]), meta::namespace(rule)) == service
        });
        let wildcards = self.of_kind("DestinationRule").filter(|rule| {
            let suffix = text(&rule["spec"]["host"]).strip_prefix('*');
            suffix.is_some_and(|suffix| full_name.ends_with(suffix))
        });
        exact.chain(wildcards).collect()
    }

    /// Returns true if a sidecar or the node proxy handles the traffic of a workload's pods.
    pub fn is_meshed(&self, workload: &Workload) -> bool {
        let template = workload.template();
        let namespace = self
            .object("Namespace", workload.namespace())
            .unwrap_or(&Value::Null);
        let has_sidecar = match meta::label(template, INJECT_LABEL)
            .or(meta::annotation(template, INJECT_LABEL))
        {
            Some(value) => value == "true",
            None => {
                meta::label(namespace, "istio-injection") == Some("enabled")
                    || meta::label(namespace, "istio.io/rev").is_some()
            }
        };
        let mode = meta::label(template, ambient::LABEL).or(meta::label(namespace, ambient::LABEL));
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
            Some(autoscaler) if workload.replicas() > 0 => {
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
        claims.retain(|claim| !is_shared(claim.spec));
        claims
    }

    pub(crate) fn webhooks(&self) -> impl Iterator<Item = Webhook<'_>> {
        let configurations = WEBHOOK_KINDS.iter().flat_map(|kind| self.of_kind(kind));
        configurations.flat_map(|configuration| {
            let specs = items(&configuration["webhooks"]).iter().enumerate();
            specs.map(move |(index, spec)| Webhook {
                configuration,
                path: format!("webhooks[{index}]"),
                spec,
            })
        })
    }

    /// Returns the workloads that serve an entry of a webhook configuration. A webhook without any is not simulated.
    pub fn webhook_backends(&self, webhook: &Value) -> Vec<Workload<'_>> {
        let reference = &webhook["clientConfig"]["service"];
        let id = self.id_in(text(&reference["namespace"]), text(&reference["name"]));
        match self.get(&id) {
            Some(service) if !Service::is_external_name(&service) => self.workloads_behind(&id),
            _ => Vec::new(),
        }
    }
}

impl Workload<'_> {
    fn is_scaled_by(&self, autoscaler: Autoscaler) -> bool {
        let target = &autoscaler.spec.scale_target_ref;
        target.name == meta::name(self.object)
            && target.kind == meta::kind(self.object)
            && autoscaler.namespace() == self.namespace()
    }

    pub(crate) fn matches_json(&self, selector: &Value) -> bool {
        trireme_model::selector::LabelSelector::from_json(selector)
            .is_ok_and(|selector| selector.matches(self.labels()))
    }

    pub(crate) fn has_json_labels(&self, expected: &Value) -> bool {
        crate::json::entries(expected)
            .all(|(key, value)| self.labels().get(key).is_some_and(|own| value == own))
    }

    /// Returns true if an Istio policy applies to the pods. One in the mesh's root namespace applies in all namespaces.
    pub(crate) fn has_mesh_policy(&self, policy: &Value) -> bool {
        [MESH_NAMESPACE, self.namespace()].contains(&meta::namespace(policy))
            && self.has_json_labels(&policy["spec"]["selector"]["matchLabels"])
    }
}
