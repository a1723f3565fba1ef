//! The settings of a replaced add-on that have no effect in the target.

use serde_json::Value;
use trireme_model::cluster_dns::{self, Rules};
use trireme_model::meta;

use crate::object::built_in_kind;

/// Describes the settings in a skipped object that the user must move by hand.
pub fn lost_settings(object: &Value) -> Option<String> {
    if built_in_kind(object) != "ConfigMap" || meta::namespace(object) != cluster_dns::NAMESPACE {
        return None;
    }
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
        lost.push("cluster DNS does not resolve the names of nodes".to_owned());
    }

    // The other warnings concern the plugins of the default configuration, which are built in.
    let is_custom = |warning: &String| {
        !["\"kubernetes ", "\"import ", "NodeHosts"]
            .iter()
            .any(|part| warning.contains(part))
    };
    lost.extend(rules.warnings.into_iter().filter(is_custom));
    (!lost.is_empty()).then(|| lost.join("; "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_edited_corefile_loses_settings() {
        let lost = |plugin: &str| {
            let corefile = format!(
                ".:53 {{\nerrors\nhealth {{\nlameduck 5s\n}}\nkubernetes cluster.local {{\npods insecure\n}}\n\
                 forward . /etc/resolv.conf\n{plugin}\n}}"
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
