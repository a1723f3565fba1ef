//! Recognizes the add-ons whose functions are built into Trireme.
//!
//! Only the parts that would run or intercept requests are recognized, by their kind, namespace and full name. Inert
//! parts, such as RBAC objects, are imported, because nothing distinguishes them reliably from the user's own.

use serde_json::Value;
use trireme_model::meta;

use crate::object::{built_in_kind, group, items};

struct AddOn {
    title: &'static str,
    namespaces: &'static [&'static str],
    /// The names of its Deployments, DaemonSets, Services, autoscalers, disruption budgets and Helm releases.
    components: &'static [&'static str],
    /// The last path segments of its images, which identify workloads with generated names.
    images: &'static [&'static str],
    /// Its other objects, as `KIND/NAME`.
    objects: &'static [&'static str],
    /// Its API groups. Their subdomains also count.
    groups: &'static [&'static str],
}

const IN_KUBE_SYSTEM: AddOn = AddOn {
    title: "",
    namespaces: &["kube-system"],
    components: &[],
    images: &[],
    objects: &[],
    groups: &[],
};

const ADD_ONS: [AddOn; 11] = [
    AddOn {
        title: "CoreDNS",
        components: &["coredns", "kube-dns", "kube-dns-upstream", "node-local-dns"],
        objects: &["ConfigMap/coredns", "ConfigMap/node-local-dns"],
        ..IN_KUBE_SYSTEM
    },
    AddOn {
        title: "kube-proxy",
        components: &["kube-proxy"],
        objects: &["ConfigMap/kube-proxy"],
        ..IN_KUBE_SYSTEM
    },
    AddOn {
        title: "kubeadm",
        objects: &["ConfigMap/kubeadm-config", "ConfigMap/kubelet-config"],
        ..IN_KUBE_SYSTEM
    },
    AddOn {
        title: "k3s and its controllers",
        images: &["klipper-lb"],
        objects: &[
            "ConfigMap/cluster-dns",
            "ConfigMap/k3s-etcd-snapshots",
            "Secret/k3s-serving",
        ],
        groups: &["k3s.cattle.io", "helm.cattle.io"],
        ..IN_KUBE_SYSTEM
    },
    AddOn {
        title: "metrics-server",
        components: &["metrics-server"],
        objects: &["APIService/v1beta1.metrics.k8s.io"],
        ..IN_KUBE_SYSTEM
    },
    AddOn {
        title: "local-path-provisioner",
        namespaces: &["kube-system", "local-path-storage"],
        components: &["local-path-provisioner"],
        ..IN_KUBE_SYSTEM
    },
    AddOn {
        title: "MetalLB",
        namespaces: &["metallb-system"],
        components: &[
            "metallb",
            "controller",
            "speaker",
            "metallb-controller",
            "metallb-speaker",
            "webhook-service",
            "metallb-webhook-service",
        ],
        images: &["speaker"],
        objects: &["ValidatingWebhookConfiguration/metallb-webhook-configuration"],
        groups: &[],
    },
    AddOn {
        title: "Flannel",
        namespaces: &["kube-system", "kube-flannel"],
        components: &["flannel", "kube-flannel", "kube-flannel-ds"],
        images: &["flannel"],
        objects: &["ConfigMap/kube-flannel-cfg"],
        groups: &[],
    },
    AddOn {
        title: "Calico",
        namespaces: &[
            "kube-system",
            "calico-system",
            "calico-apiserver",
            "tigera-operator",
        ],
        components: &[
            "calico",
            "canal",
            "calico-node",
            "calico-typha",
            "calico-kube-controllers",
            "calico-api",
            "calico-apiserver",
            "tigera-operator",
        ],
        images: &[],
        objects: &["ConfigMap/calico-config"],
        groups: &["projectcalico.org", "operator.tigera.io"],
    },
    AddOn {
        title: "Cilium",
        namespaces: &["kube-system", "cilium"],
        components: &[
            "cilium",
            "cilium-agent",
            "cilium-envoy",
            "cilium-node-init",
            "cilium-operator",
        ],
        images: &[],
        objects: &["ConfigMap/cilium-config"],
        groups: &["cilium.io"],
    },
    AddOn {
        title: "Istio",
        namespaces: &["kube-system", "istio-system"],
        components: &[
            "istiod",
            "istio-cni",
            "istio-cni-node",
            "istio-ingressgateway",
            "istio-egressgateway",
            "ztunnel",
        ],
        images: &["pilot", "ztunnel"],
        objects: &["ConfigMap/istio-sidecar-injector", "GatewayClass/istio"],
        groups: &[],
    },
];

/// Returns the name of the replaced add-on that `object` is a part of.
pub(crate) fn add_on_of(object: &Value) -> Option<&'static str> {
    if is_istio_webhook(object) {
        return Some("Istio");
    }
    let add_on = ADD_ONS
        .iter()
        .find(|add_on| add_on.has_group_of(object) || add_on.has_part(object))?;
    Some(add_on.title)
}

impl AddOn {
    /// Returns true for the objects in the add-on's API groups, and for the CRDs and APIServices of those groups.
    fn has_group_of(&self, object: &Value) -> bool {
        let domain = match built_in_kind(object) {
            // Their names end with the group that they define.
            "CustomResourceDefinition" | "APIService" => meta::name(object),
            _ => group(object),
        };
        self.groups.iter().any(|group| {
            domain
                .strip_suffix(group)
                .is_some_and(|subdomain| subdomain.is_empty() || subdomain.ends_with('.'))
        })
    }

    fn has_part(&self, object: &Value) -> bool {
        let namespace = meta::namespace(object);
        if !namespace.is_empty() && !self.namespaces.contains(&namespace) {
            return false;
        }

        let name = meta::name(object);
        match built_in_kind(object) {
            "Deployment" | "DaemonSet" => {
                self.components.contains(&name) || self.has_image_of(object)
            }
            "Service" | "HorizontalPodAutoscaler" | "PodDisruptionBudget" => {
                self.components.contains(&name)
            }
            "Secret" if object["type"] == "helm.sh/release.v1" => meta::label(object, "name")
                .is_some_and(|release| self.components.contains(&release)),
            kind => self.objects.contains(&format!("{kind}/{name}").as_str()),
        }
    }

    fn has_image_of(&self, workload: &Value) -> bool {
        let container = &workload["spec"]["template"]["spec"]["containers"][0];
        let image = container["image"].as_str().unwrap_or_default();
        let tagged_name = image.rsplit('/').next().unwrap_or_default();
        let name = tagged_name.split([':', '@']).next().unwrap_or_default();
        self.images.contains(&name)
    }
}

/// Returns true for a webhook configuration of istiod. Its own name depends on the revision and the namespace.
fn is_istio_webhook(object: &Value) -> bool {
    let webhooks = items(&object["webhooks"]);
    let calls_istiod = |webhook: &Value| {
        let name = webhook["name"].as_str().unwrap_or_default();
        name.ends_with("sidecar-injector.istio.io") || name.ends_with("validation.istio.io")
    };
    group(object) == "admissionregistration.k8s.io"
        && !webhooks.is_empty()
        && webhooks.iter().all(calls_istiod)
}
