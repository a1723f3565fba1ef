//! The objects that apply to a workload.

use serde_json::Value;
use trireme_model::{ambient, meta};

use super::{Manifests, Workload};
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

    pub(crate) fn services_of(&self, workload: &Workload) -> Vec<&Value> {
        self.of_kind("Service")
            .filter(|service| workload.is_behind(service))
            .collect()
    }

    pub(crate) fn budgets_of<'a>(&'a self, workload: &Workload<'a>) -> Vec<&'a Value> {
        let budgets = self.in_namespace("PodDisruptionBudget", workload.namespace());
        budgets
            .filter(|budget| workload.matches(&budget["spec"]["selector"]))
            .collect()
    }

    /// Returns true if the input binds a role to the ServiceAccount of a workload.
    pub(crate) fn has_role_binding(&self, workload: &Workload) -> bool {
        let account = &workload.pod_spec()["serviceAccountName"];
        self.skipped
            .values()
            .flat_map(|source| items(&source.object["subjects"]))
            .any(|subject| subject["kind"] == "ServiceAccount" && subject["name"] == *account)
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
            .filter(|policy| workload.matches(&policy["spec"]["podSelector"]))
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

    /// Returns the workload that a HorizontalPodAutoscaler scales.
    pub fn scale_target(&self, autoscaler: &Value) -> Option<Workload<'_>> {
        let reference = &autoscaler["spec"]["scaleTargetRef"];
        let id = self.id_in(meta::namespace(autoscaler), text(&reference["name"]));
        self.workload(&id)
            .filter(|workload| workload.object["kind"] == reference["kind"])
    }

    pub(crate) fn autoscaler_of(&self, workload: &Workload) -> Option<&Value> {
        self.of_kind("HorizontalPodAutoscaler").find(|autoscaler| {
            let reference = &autoscaler["spec"]["scaleTargetRef"];
            reference["name"] == meta::name(workload.object)
                && reference["kind"] == workload.object["kind"]
                && meta::namespace(autoscaler) == workload.namespace()
        })
    }

    /// Returns the fewest replicas that a workload can have.
    pub fn min_replicas(&self, workload: &Workload) -> u64 {
        match self.autoscaler_of(workload) {
            // An autoscaler ignores a workload without replicas.
            Some(autoscaler) if workload.replicas() > 0 => {
                autoscaler["spec"]["minReplicas"].as_u64().unwrap_or(1)
            }
            _ => workload.replicas(),
        }
    }

    pub(crate) fn max_replicas(&self, workload: &Workload) -> u64 {
        let limit = self
            .autoscaler_of(workload)
            .and_then(|autoscaler| autoscaler["spec"]["maxReplicas"].as_u64());
        limit.unwrap_or(0).max(workload.replicas())
    }

    /// Returns the claims that all pods of a workload share.
    pub(crate) fn claims_of(&self, workload: &Workload) -> Vec<&Value> {
        items(&workload.pod_spec()["volumes"])
            .iter()
            .filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
            .filter_map(|name| {
                self.object(
                    "PersistentVolumeClaim",
                    &self.id_in(workload.namespace(), name),
                )
            })
            .collect()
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
        match self.object("Service", &id) {
            Some(service) if service["spec"]["type"] != "ExternalName" => {
                self.workloads_behind(&id)
            }
            _ => Vec::new(),
        }
    }
}

impl Workload<'_> {
    /// Returns true if an Istio policy applies to the pods. One in the mesh's root namespace applies in all namespaces.
    pub(crate) fn has_mesh_policy(&self, policy: &Value) -> bool {
        [MESH_NAMESPACE, self.namespace()].contains(&meta::namespace(policy))
            && self.has_labels(&policy["spec"]["selector"]["matchLabels"])
    }
}
