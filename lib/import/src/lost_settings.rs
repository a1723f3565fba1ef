//! The settings of a replaced add-on or a node that have no effect in the target.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use trireme_model::cluster_dns::{self, Rules};
use trireme_model::json::text;
use trireme_model::meta;

use crate::object::{built_in_kind, group, items};

/// The flags of k3s that only connect a machine to its cluster, or whose effect is in the Node itself.
#[rustfmt::skip]
const JOIN_FLAGS: [&str; 12] = [
    "agent-token", "agent-token-file", "cluster-init", "data-dir", "node-label", "node-name", "node-taint", "server", "token",
    "token-file", "write-kubeconfig", "write-kubeconfig-mode",
];
/// The prefixes of the node labels that a kubelet or k3s sets, and that are set again or select nothing.
const AUTOMATIC_LABELS: [&str; 6] = [
    "beta.kubernetes.io/",
    "kubernetes.io/",
    "node.kubernetes.io/instance-type",
    "node-role.kubernetes.io/etcd",
    "p2p.k3s.cattle.io/",
    "feature.node.kubernetes.io/",
];
const ENABLE_SERVICE_LB: &str = "svccontroller.k3s.cattle.io/enablelb";
/// The Addons of the manifests that k3s installs itself.
#[rustfmt::skip]
const BUNDLED_MANIFESTS: [&str; 13] = [
    "aggregated-metrics-reader", "auth-delegator", "auth-reader", "ccm", "coredns", "local-storage", "metrics-apiservice",
    "metrics-server-deployment", "metrics-server-service", "resource-reader", "rolebindings", "runtimes", "traefik",
];
const UNENCRYPTED: &str =
    "its pod traffic was encrypted, so give the new nodes `--pod-network wireguard`";

/// Describes the settings in a skipped object that the user must move by hand.
pub fn lost_settings(object: &Value) -> Option<String> {
    let lost = match (group(object), meta::kind(object)) {
        ("helm.cattle.io", "HelmChart" | "HelmChartConfig") => vec![
            "nothing installs or upgrades its chart, so manage the release with Helm, and pass the values of this object".to_owned(),
        ],
        ("k3s.cattle.io", "Addon") => Vec::from_iter(of_manifest(object)),
        _ => match built_in_kind(object) {
            "Node" => of_node(object),
            "Service" if meta::name(object) == "kube-dns" => of_dns_service(object),
            "ConfigMap" if is_encrypting_flannel(object) => vec![UNENCRYPTED.to_owned()],
            "ConfigMap" if meta::namespace(object) == cluster_dns::NAMESPACE => of_core_dns(object)?,
            _ => Vec::new(),
        },
    };
    (!lost.is_empty()).then(|| lost.join("; "))
}

fn of_manifest(addon: &Value) -> Option<String> {
    let is_bundled = BUNDLED_MANIFESTS.contains(&meta::name(addon));
    let path = addon["spec"]["source"].as_str().filter(|_| !is_bundled)?;
    Some(format!(
        "nothing applies {path:?} again, so apply its later changes with kubectl"
    ))
}

fn of_dns_service(service: &Value) -> Vec<String> {
    let mut lost = Vec::new();
    // k3s, kubeadm and Trireme give the Service the tenth address of the Service CIDR by default.
    if let Some(address) = service["spec"]["clusterIP"].as_str()
        && !address.ends_with(".10")
        && !address.ends_with(":a")
    {
        lost.push(format!("DNS does not answer at {address}, so change the pods and resolvers that name this address"));
    }
    if matches!(text(&service["spec"], "type"), "LoadBalancer" | "NodePort") {
        lost.push(
            "cluster DNS does not serve clients outside the cluster, so run a resolver for them"
                .to_owned(),
        );
    }
    lost
}

fn is_encrypting_flannel(config_map: &Value) -> bool {
    let config = config_map["data"]["net-conf.json"].as_str();
    config.is_some_and(|config| config.contains("wireguard") || config.contains("ipsec"))
}

fn of_node(node: &Value) -> Vec<String> {
    let mut lost = Vec::new();
    let mut list = |description: &str, names: Vec<String>| {
        if !names.is_empty() {
            lost.push(format!("{description} {}", names.join(", ")));
        }
    };
    list("the new node needs its labels", own_labels(node));
    list("the new node needs its taints", own_taints(node));
    list(
        "the new machine needs the equivalents of k3s's flags",
        k3s_flags(node),
    );

    list(
        "the new machine needs the equivalents of k3s's variables",
        k3s_variables(node),
    );

    if meta::label(node, ENABLE_SERVICE_LB).is_some() {
        lost.push(format!(
            "{ENABLE_SERVICE_LB} has no effect, so label the nodes that must not expose LoadBalancer Services with \
             node.kubernetes.io/exclude-from-external-load-balancers"
        ));
    }
    let backend = meta::annotation(node, "flannel.alpha.coreos.com/backend-type");
    if matches!(backend, Some("wireguard" | "ipsec")) {
        lost.push(UNENCRYPTED.to_owned());
    }
    lost
}

fn own_labels(node: &Value) -> Vec<String> {
    let labels = node["metadata"]["labels"].as_object().into_iter().flatten();
    labels
        .filter(|(key, _)| {
            !AUTOMATIC_LABELS
                .iter()
                .any(|prefix| key.starts_with(prefix))
        })
        .filter(|(key, _)| !key.starts_with("svccontroller.k3s.cattle.io/"))
        .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
        .collect()
}

fn own_taints(node: &Value) -> Vec<String> {
    let taints = items(&node["spec"]["taints"]).iter();
    taints
        .filter(|taint| !text(taint, "key").starts_with("node.kubernetes.io/"))
        .map(|taint| {
            format!(
                "{}={}:{}",
                text(taint, "key"),
                text(taint, "value"),
                text(taint, "effect")
            )
        })
        .collect()
}

/// Returns the names of the flags that k3s has recorded, including the keys of its configuration file. Their values can be
/// secret.
fn k3s_flags(node: &Value) -> Vec<String> {
    let recorded = meta::annotation(node, "k3s.io/node-args").unwrap_or_default();
    let arguments: Vec<String> = serde_json::from_str(recorded).unwrap_or_default();
    let names: BTreeSet<&str> = arguments
        .iter()
        .filter_map(|argument| argument.strip_prefix("--")?.split('=').next())
        .filter(|name| !JOIN_FLAGS.contains(name))
        .collect();
    names.into_iter().map(|name| format!("--{name}")).collect()
}

/// Returns the names of the environment variables that k3s has recorded.
fn k3s_variables(node: &Value) -> Vec<String> {
    let recorded = meta::annotation(node, "k3s.io/node-env").unwrap_or_default();
    let variables: BTreeMap<String, Value> = serde_json::from_str(recorded).unwrap_or_default();
    let is_join_variable = |name: &str| {
        [
            "TOKEN",
            "K3S_URL",
            "K3S_DATA_DIR",
            "K3S_KUBECONFIG",
            "K3S_NODE_NAME",
        ]
        .iter()
        .any(|part| name.contains(part))
    };
    variables
        .into_keys()
        .filter(|name| !is_join_variable(name))
        .collect()
}

fn of_core_dns(object: &Value) -> Option<Vec<String>> {
    let corefile = object["data"]["Corefile"].as_str()?;
    let mut rules = Rules::default();
    rules.add_corefile(corefile);
    rules.zones.retain(|_, resolvers| !resolvers.is_empty());

    let mut lost = Vec::new();
    if !rules.zones.is_empty() || !rules.hosts.is_empty() {
        let target = cluster_dns::CONFIG_MAP;
        lost.push(format!("copy its own forward and hosts plugins to the ConfigMap {target}, or cluster DNS lacks them"));
    }
    if object["data"]["NodeHosts"].is_string() {
        lost.push(
            "cluster DNS lacks the entries of NodeHosts, which include the names of nodes"
                .to_owned(),
        );
    }

    // The other warnings concern the plugins of the default configuration, which are built in.
    let is_custom = |warning: &String| {
        ![
            "\"kubernetes ",
            "\"import ",
            "NodeHosts",
            "block \"import\"",
            "/etc/coredns/custom/",
        ]
        .iter()
        .any(|part| warning.contains(part))
    };
    lost.extend(rules.warnings.into_iter().filter(is_custom));
    Some(lost)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_loses_only_what_its_administrator_has_set() {
        let mut node = json!({"apiVersion": "v1", "kind": "Node", "spec": {}, "metadata": {
            "labels": {"kubernetes.io/os": "linux", "node-role.kubernetes.io/etcd": "true"},
            "annotations": {"k3s.io/node-args": r#"["server", "--cluster-init", "--token", "********"]"#},
        }});
        assert_eq!(lost_settings(&node), None);

        node["metadata"]["labels"] = json!({"disk": "ssd", ENABLE_SERVICE_LB: "true"});
        node["metadata"]["annotations"] = json!({
            "k3s.io/node-args": r#"["server", "--cluster-domain", "k.example", "--etcd-s3-secret-key=hunter2"]"#,
            "flannel.alpha.coreos.com/backend-type": "wireguard",
        });
        node["spec"]["taints"] = json!([{"key": "gpu", "value": "1", "effect": "NoSchedule"}]);
        let lost = lost_settings(&node).unwrap();
        for part in [
            "disk=ssd",
            "gpu=1:NoSchedule",
            "--cluster-domain, --etcd-s3-secret-key;",
            "exclude-from",
            "wireguard",
        ] {
            assert!(lost.contains(part), "{lost}");
        }
        assert!(!lost.contains("hunter2"), "{lost}");
    }

    #[test]
    fn only_the_users_own_manifests_are_named() {
        let lost = |name: &str| {
            let spec = json!({"source": format!("/manifests/{name}.yaml")});
            lost_settings(
                &json!({"apiVersion": "k3s.cattle.io/v1", "kind": "Addon", "metadata": {"name": name}, "spec": spec}),
            )
        };
        assert_eq!(lost("metrics-server-service"), None);
        assert!(
            lost("traefik-config")
                .unwrap()
                .contains("traefik-config.yaml")
        );
    }

    #[test]
    fn only_an_edited_corefile_loses_settings() {
        let lost = |plugin: &str| {
            let corefile = format!(
                ".:53 {{\nerrors\nhealth {{\nlameduck 5s\n}}\nkubernetes cluster.local {{\npods insecure\n}}\n\
                 forward . /etc/resolv.conf\n{plugin}\n}}\nimport /etc/coredns/custom/*.server"
            );
            let metadata = json!({"namespace": "kube-system", "name": "coredns"});
            let data = json!({"Corefile": corefile});
            lost_settings(
                &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}),
            )
        };
        assert_eq!(lost(""), None);
        assert!(
            lost("forward corp.example 192.0.2.53")
                .unwrap()
                .contains("coredns-custom")
        );
        assert!(
            lost("rewrite name a b")
                .unwrap()
                .contains("rewrite name a b")
        );
    }
}
