//! Runs the hardening guide.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use e2e::cluster::trireme;
use e2e::{Kubectl, eventually};
use serde_json::{Value, json};

use super::rig::{Rig, with_rig};
use super::{TIMEOUT, expect_error};

/// Returns the code blocks of one language in a section of the guide.
fn blocks(section: &str, language: &str) -> Result<Vec<String>> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/security/hardening.md");
    let page = std::fs::read_to_string(page)?;
    let text = page.split("\n## ").find(|text| text.starts_with(section));
    let parts = text
        .with_context(|| format!("no section {section}"))?
        .split("```");
    let code = parts
        .skip(1)
        .step_by(2)
        .filter_map(|block| block.strip_prefix(language));
    Ok(code.map(str::to_owned).collect())
}

/// Runs the commands of a section as the administrator.
fn run_section(rig: &Rig, section: &str) -> Result<()> {
    let kubectl = rig.kubectl(1)?.command(&[]);
    let prelude = format!(
        "export KUBECONFIG=s1/kubeconfig HOME=$PWD; kubectl() {{ {:?} \"$@\"; }}; trireme() {{ {:?} \"$@\"; }}",
        kubectl.get_program(),
        trireme()?
    );
    for block in blocks(section, "sh")? {
        super::shell(rig.scratch(), &format!("{prelude}\n{block}"))?;
    }
    Ok(())
}

/// Starts a server with the files of the guide, moved into the test's directory.
fn start_hardened(rig: &mut Rig) -> Result<()> {
    let scratch = rig.scratch().display().to_string();
    let [config, authentication] = &blocks("A hardened configuration", "yaml")?[..] else {
        anyhow::bail!("expected two files");
    };
    let config = config
        .replace("/etc/trireme", &scratch)
        .replace("/var/log/trireme", &scratch);
    std::fs::write(rig.scratch().join("config.yaml"), config)?;
    std::fs::write(rig.scratch().join("authentication.yaml"), authentication)?;
    rig.start(1, &["--config", &format!("{scratch}/config.yaml")])
}

#[test]
fn hardened_configuration_passes_the_check_and_audits_joins() -> Result<()> {
    with_rig(|rig| {
        rig.start(1, &["--bootstrap"])?;
        eventually("the token is published", TIMEOUT, || {
            expect_error(rig.run(1, &["check", "--security"]), "5 of 8 checks failed")
        })?;

        start_hardened(rig)?;
        run_section(rig, "A hardened configuration")?;
        rig.run(1, &["check", "--security"])?;

        rig.join(2, "witness")?;
        eventually("the audit log has the join", TIMEOUT, || {
            let log = std::fs::read_to_string(rig.scratch().join("audit.log"))?;
            ensure!(log.contains("X509SHA256="));
            let mut events = log.lines().flat_map(serde_json::from_str::<Value>);
            let join = events.find(|event| event["annotations"]["trireme.io/join-machine"] == "s2");
            let annotations = &join.context("no join")?["annotations"];
            let token = annotations["trireme.io/join-token"]
                .as_str()
                .context("no token")?;
            ensure!(annotations["trireme.io/join-role"] == "witness");
            ensure!(rig.run(1, &["token", "list"])?.contains(token));
            Ok(())
        })?;
        Ok(())
    })
}

#[test]
fn tenant_cannot_join_the_network_of_another_namespace() -> Result<()> {
    with_rig(|rig| {
        rig.start(1, &["--bootstrap"])?;
        run_section(rig, "Set up a tenant namespace")?;
        let kubeconfig = rig.scratch().join("jane");
        std::fs::write(
            &kubeconfig,
            rig.run(1, &["credentials", "create", "jane", "--group", "team-a"])?,
        )?;
        let tenant = Kubectl::new("1.37", &kubeconfig, rig.scratch())?;

        let create = |networks: &str| {
            let pod = json!({
                "apiVersion": "v1", "kind": "Pod",
                "metadata": {"name": "app", "namespace": "team-a", "annotations": {"k8s.v1.cni.cncf.io/networks": networks}},
                "spec": {
                    "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
                    "containers": [{
                        "name": "app", "image": "app", "resources": {"requests": {"cpu": "1m", "memory": "1Mi"}},
                        "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
                    }],
                },
            });
            tenant.apply(&pod.to_string())
        };
        eventually("the tenant uses its own network", TIMEOUT, || {
            create("own@net1, second")
        })?;
        for foreign in [
            "team-b/storage",
            "own,team-b/storage",
            r#"[{"name": "storage", "namespace": "team-b"}]"#,
        ] {
            expect_error(create(foreign), "own namespace")?;
        }

        let resource = "network-attachment-definitions.k8s.cni.cncf.io";
        tenant.fails(&["auth", "can-i", "create", resource, "-n", "team-a"])?;
        Ok(())
    })
}
