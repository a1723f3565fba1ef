//! Behavior changes of a release that affect valid stored objects.
//!
//! Each entry belongs to an item of the release-specific steps in `docs/operations/upgrades.md`. A change is listed only
//! if the affected objects can be recognized one at a time.

use serde_json::Value;
use trireme_model::json::{items, text, value_at};
use trireme_model::kinds::{self, Kind};
use trireme_model::{cluster_dns, local_path_provisioner, meta, volumes};

/// The cluster versions that the releases introduced.
const RELEASE_0_3: u32 = 4;
const RELEASE_0_4: u32 = 5;

/// The paths of the pod template in the built-in workloads, and in a PodTemplate.
const POD_TEMPLATE_PATHS: [&str; 3] = [
    "spec.template",
    "spec.jobTemplate.spec.template",
    "template",
];

struct BehaviorChange {
    /// The cluster version of the release that made the change. A cluster at this version already behaves that way.
    cluster_version: u32,
    affects: fn(&Kind, &Value) -> bool,
    /// The field, and what happens after the upgrade.
    message: &'static str,
}

const CHANGES: &[BehaviorChange] = &[
    BehaviorChange {
        cluster_version: RELEASE_0_4,
        affects: is_released_local_path_volume,
        message: "spec.persistentVolumeReclaimPolicy: unless local-path-provisioner is installed, this released \
                  volume and its data can be deleted; set the policy to Retain to keep them",
    },
    BehaviorChange {
        cluster_version: RELEASE_0_4,
        affects: has_iscsi_volume,
        message: "iscsi: if a container uses this volume, its node will attach it, and format the LUN if it is blank",
    },
    BehaviorChange {
        cluster_version: RELEASE_0_4,
        affects: is_custom_dns_config,
        message: "data: the cluster DNS will apply these rules",
    },
    BehaviorChange {
        cluster_version: RELEASE_0_4,
        affects: has_revocation_list,
        message: "data[ca.crl]: proxies that use this Secret will enforce the revocation list; restart the gateways \
                  after the upgrade, because their old proxies reject the Secret",
    },
    BehaviorChange {
        cluster_version: RELEASE_0_4,
        affects: is_istio_ingress_class,
        message: "spec.controller: the built-in gateway will serve the Ingresses of this class",
    },
    BehaviorChange {
        cluster_version: RELEASE_0_3,
        affects: is_dns_chaos_or_schedule,
        message: "spec: this experiment will run if its namespace is enabled for chaos; delete or pause it",
    },
    BehaviorChange {
        cluster_version: RELEASE_0_3,
        affects: has_secondary_networks,
        message: "annotation k8s.v1.cni.cncf.io/networks: new pods will need the CNI plugins of these networks",
    },
];

/// Returns the messages of the changes that affect an object when a cluster is upgraded from `cluster_version`.
pub fn affecting(kind: &Kind, object: &Value, cluster_version: u32) -> Vec<&'static str> {
    CHANGES
        .iter()
        .filter(|change| cluster_version < change.cluster_version && (change.affects)(kind, object))
        .map(|change| change.message)
        .collect()
}

fn is_released_local_path_volume(kind: &Kind, object: &Value) -> bool {
    kind == kinds::PERSISTENT_VOLUME
        && meta::annotation(object, volumes::PROVISIONED_BY) == Some(local_path_provisioner::NAME)
        && object["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
        && matches!(text(&object["status"], "phase"), "Released" | "Failed")
}

fn has_iscsi_volume(kind: &Kind, object: &Value) -> bool {
    let is_iscsi = |source: &Value| source["iscsi"].is_object();
    if kind == kinds::PERSISTENT_VOLUME {
        return is_iscsi(&object["spec"]);
    }
    pod_of(kind, object).is_some_and(|pod| items(&pod["spec"]["volumes"]).iter().any(is_iscsi))
}

fn is_custom_dns_config(kind: &Kind, object: &Value) -> bool {
    kind == kinds::CONFIG_MAP
        && meta::namespace(object) == cluster_dns::NAMESPACE
        && meta::name(object) == cluster_dns::CONFIG_MAP
}

fn has_revocation_list(kind: &Kind, object: &Value) -> bool {
    kind == kinds::SECRET && object["data"]["ca.crl"].is_string()
}

fn is_istio_ingress_class(kind: &Kind, object: &Value) -> bool {
    kind == kinds::INGRESS_CLASS && object["spec"]["controller"] == "istio.io/ingress-controller"
}

fn is_dns_chaos_or_schedule(kind: &Kind, _object: &Value) -> bool {
    kind == kinds::DNS_CHAOS || kind == kinds::CHAOS_SCHEDULE
}

fn has_secondary_networks(kind: &Kind, object: &Value) -> bool {
    pod_of(kind, object)
        .and_then(|pod| meta::annotation(pod, "k8s.v1.cni.cncf.io/networks"))
        .is_some_and(|networks| !networks.is_empty())
}

/// Returns a pod itself, or the pod template of a workload.
fn pod_of<'a>(kind: &Kind, object: &'a Value) -> Option<&'a Value> {
    if kind == kinds::POD {
        return Some(object);
    }
    POD_TEMPLATE_PATHS
        .iter()
        .find_map(|path| value_at(object, path))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn local_path_volume(policy: &str, phase: &str) -> Value {
        json!({
            "metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}},
            "spec": {"persistentVolumeReclaimPolicy": policy},
            "status": {"phase": phase},
        })
    }

    #[test]
    fn a_change_is_reported_only_before_its_release() {
        let iscsi_pod = json!({"spec": {"volumes": [{"name": "data", "iscsi": {}}]}});
        let iscsi_job = json!({"spec": {"template": iscsi_pod}});
        let multus_pod =
            json!({"metadata": {"annotations": {"k8s.v1.cni.cncf.io/networks": "storage"}}});
        let dns_rules = json!({"metadata": {"namespace": "kube-system", "name": "coredns-custom"}});
        let istio_class = json!({"spec": {"controller": "istio.io/ingress-controller"}});

        for (kind, object, release) in [
            (
                kinds::PERSISTENT_VOLUME,
                local_path_volume("Delete", "Released"),
                RELEASE_0_4,
            ),
            (
                kinds::PERSISTENT_VOLUME,
                local_path_volume("Delete", "Failed"),
                RELEASE_0_4,
            ),
            (
                kinds::PERSISTENT_VOLUME,
                json!({"spec": {"iscsi": {}}}),
                RELEASE_0_4,
            ),
            (kinds::POD, iscsi_pod, RELEASE_0_4),
            (
                kinds::CRON_JOB,
                json!({"spec": {"jobTemplate": iscsi_job}}),
                RELEASE_0_4,
            ),
            (kinds::CONFIG_MAP, dns_rules, RELEASE_0_4),
            (
                kinds::SECRET,
                json!({"data": {"ca.crl": "eA=="}}),
                RELEASE_0_4,
            ),
            (kinds::INGRESS_CLASS, istio_class, RELEASE_0_4),
            (kinds::CHAOS_SCHEDULE, json!({}), RELEASE_0_3),
            (
                kinds::DEPLOYMENT,
                json!({"spec": {"template": multus_pod}}),
                RELEASE_0_3,
            ),
        ] {
            assert_eq!(affecting(kind, &object, release - 1).len(), 1, "{object}");
            assert!(affecting(kind, &object, release).is_empty(), "{object}");
        }
    }

    #[test]
    fn similar_objects_are_not_reported() {
        let tenant_rules = json!({"metadata": {"namespace": "shop", "name": "coredns-custom"}});
        let own_class = json!({"spec": {"controller": "trireme.dev/ingress"}});

        for (kind, object) in [
            (
                kinds::PERSISTENT_VOLUME,
                local_path_volume("Retain", "Released"),
            ),
            (
                kinds::PERSISTENT_VOLUME,
                local_path_volume("Delete", "Bound"),
            ),
            (
                kinds::POD,
                json!({"spec": {"volumes": [{"name": "iscsi", "emptyDir": {}}]}}),
            ),
            (kinds::CONFIG_MAP, tenant_rules),
            (kinds::SECRET, json!({"data": {"ca.crt": "eA=="}})),
            (kinds::INGRESS_CLASS, own_class),
        ] {
            assert!(affecting(kind, &object, 1).is_empty(), "{object}");
        }
    }
}
