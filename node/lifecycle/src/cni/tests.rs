use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::*;

fn select(annotation: &str) -> Result<Vec<Selection>, SelectionError> {
    let metadata =
        json!({"namespace": "shop", "annotations": {"k8s.v1.cni.cncf.io/networks": annotation}});
    selections(&serde_json::from_value::<Pod>(json!({"metadata": metadata})).unwrap())
}

#[test]
fn both_forms_of_the_annotation_select_the_same_networks() {
    let short = select(" lan, infra/storage@san0 ,lan\n").unwrap();
    let long = r#"[{"name": "lan"}, {"name": "storage", "namespace": "infra", "interface": "san0"}, {"name": "lan"}]"#;
    assert_eq!(short, select(long).unwrap());

    let names: Vec<_> = short
        .iter()
        .map(|selection| format!("{}@{}", selection.id(), selection.interface))
        .collect();
    assert_eq!(
        names,
        ["shop/lan@net1", "infra/storage@san0", "shop/lan@net3"]
    );
    assert_eq!(select("").unwrap(), []);
}

#[test]
fn empty_values_and_unknown_keys_have_no_effect() {
    let long = r#"[{"name": "lan", "ips": null, "mac": "", "portMappings": [], "gateway": ["192.0.2.1"]}]"#;
    let mut selected = select(long).unwrap();
    assert!(selected[0].ignored.remove("gateway").is_some());
    assert_eq!(selected, select("lan").unwrap());
}

#[test]
fn an_invalid_annotation_is_rejected_with_its_cause() {
    for (annotation, cause) in [
        ("a/b/c", "NAMESPACE/NAME"),
        ("lan@eth0", "already in use"),
        ("lan@net2,wan", "already in use"),
        (
            r#"[{"name": "lan", "ips": "10.0.0.1"}]"#,
            "expected a sequence",
        ),
        (
            r#"[{"name": "lan", "mac": "0;K8S_POD_NAME=other"}]"#,
            "not an address",
        ),
        (&"lan,".repeat(65), "more than 64"),
    ] {
        let message = select(annotation).unwrap_err().to_string();
        assert!(message.contains(cause), "{message}");
    }
}

#[test]
fn an_invalid_configuration_is_rejected_with_its_cause() {
    for (config, cause) in [
        ("{}", "missing field `type`"),
        (r#"{"plugins": []}"#, "1 to 16"),
        (r#"{"type": "../../bin/sh"}"#, "file name"),
        (r#"{"type": "bridge", "name": "../x"}"#, "must start with"),
        (r#"{"type": "bridge", "cniVersion": "2.0"}"#, "not one of"),
    ] {
        let message = Network::parse(config, "lan").unwrap_err().to_string();
        assert!(message.contains(cause), "{message}");
    }
}

#[test]
fn a_plugin_gets_the_newest_version_and_only_its_own_capabilities() {
    let config = json!({
        "cniVersion": "0.3.1",
        "cniVersions": ["1.1.0", "9.0.0"],
        "plugins": [{"type": "bridge"}, {"type": "tuning", "capabilities": {"mac": true, "ips": false}}],
    });
    let network = Network::parse(&format!("\u{feff}{config}\r\n"), "lan").unwrap();
    let selection =
        &select(r#"[{"name": "lan", "mac": "02:00:00:00:00:01", "ips": ["10.0.0.1/24"]}]"#)
            .unwrap()[0];
    let args = selection.capability_args(&network).unwrap();

    let first = network.request(&network.plugins[0], &args, None);
    assert_eq!(
        first,
        json!({"type": "bridge", "name": "lan", "cniVersion": "1.1.0"})
    );
    let second = network.request(&network.plugins[1], &args, None);
    assert_eq!(second["runtimeConfig"], json!({"mac": "02:00:00:00:00:01"}));
    assert_eq!(selection.environment_args(&network), ";IP=10.0.0.1/24");
}

#[test]
fn addresses_are_read_from_every_version_of_a_result() {
    let interfaces = json!([{"name": "cni0"}, {"name": "eth0", "sandbox": "/run/netns/a"}]);
    let ips = json!([{"address": "10.0.0.1/24", "interface": 0}, {"address": "10.0.0.2/24", "interface": 1}]);
    for result in [
        json!({"ip4": {"ip": "10.0.0.2/24"}}),
        json!({"ips": [{"address": "10.0.0.2/32"}]}),
        json!({"interfaces": interfaces, "ips": ips}),
    ] {
        let result = AddResult::parse(result.to_string().as_bytes()).unwrap();
        assert_eq!(result.status("lan", "eth0")["ips"], json!(["10.0.0.2"]));
    }
}
