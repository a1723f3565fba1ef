//! The rules of the ConfigMap `coredns-custom`.

use anyhow::{Result, ensure};
use serde_json::json;

use crate::extensions::lab::{Lab, wait_for, wait_for_text};

fn configure(lab: &Lab, rules: &str) -> Result<()> {
    lab.apply(&json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "coredns-custom", "namespace": "kube-system"},
        "data": {"test.override": rules},
    }))
}

#[test]
fn host_entries_follow_the_config_map() -> Result<()> {
    Lab::run("1", |lab| {
        lab.start(&lab.pod("client"))?;
        let look_up = |name: &str| lab.exec("client", &format!("busybox nslookup -type=a {name}."));

        configure(lab, "hosts {\n192.0.2.7 nas.example\n}")?;
        wait_for_text("192.0.2.7", || look_up("nas.example"))?;

        lab.kubectl("create service externalname nas --external-name nas.example")?;
        wait_for_text("192.0.2.7", || look_up("nas.default.svc.cluster.local"))?;

        configure(lab, "hosts {\n192.0.2.8 nas.example\n}")?;
        wait_for("the new entry replaces the old one", || {
            let answer = look_up("nas.example")?;
            ensure!(
                answer.contains("192.0.2.8") && !answer.contains("192.0.2.7"),
                "{answer}"
            );
            Ok(())
        })
    })
}
