//! Baselines, suppressions, report formats, charts and kustomizations.

use std::process::Command;

use serde_json::{Value, json};

use crate::command::{report, run};
use crate::workspace::{APPLICATION, TWO_NODES, Workspace, single_replica, with_container_field};

const SCENARIO: &str = "nodes: [{zone: a}]\nfaults: []\n";
const FIELD: &str = "spec.template.spec.containers[0].envFrom[0].configMapRef.name";
/// The line of `FIELD` in the result of `with_missing`.
const LINE: u64 = 13;

fn with_missing(config_maps: &[&str]) -> String {
    let references: Value = config_maps
        .iter()
        .map(|name| json!({"configMapRef": {"name": name}}))
        .collect();
    with_container_field(&format!("envFrom: {references}"))
}

#[test]
fn only_findings_outside_the_baseline_fail() {
    let workspace = Workspace::new(&with_missing(&["old"]), SCENARIO);
    workspace.simulate("--baseline known.yaml", 2);
    workspace.simulate("--baseline known.yaml --update-baseline", 0);

    let moved = format!("# All lines move.\n{}", with_missing(&["old"]));
    workspace.write("app.yaml", &moved);
    workspace.simulate("--baseline known.yaml", 0);

    workspace.write("app.yaml", &with_missing(&["typo"]));
    workspace.simulate("--baseline known.yaml", 1);

    workspace.write("app.yaml", &with_missing(&["new", "old"]));
    let findings = workspace.simulate("--baseline known.yaml", 1)["findings"].take();
    assert!(findings[0]["suppressed"].is_null(), "{findings}");
    assert!(findings[1]["suppressed"].is_string(), "{findings}");
}

#[test]
fn an_application_that_does_not_start_cannot_be_accepted() {
    let wrong_probe = APPLICATION.replace("tcpSocket: {port: 80}", "tcpSocket: {port: typo}");
    let workspace = Workspace::new(&wrong_probe, SCENARIO);
    let finding =
        workspace.simulate("--baseline known.yaml --update-baseline", 2)["findings"][0].take();
    let entry = json!({"object": finding["object"], "field": finding["field"], "reason": "none"});
    workspace.write("known.yaml", &format!("[{entry}]"));
    workspace.simulate("--baseline known.yaml", 1);
}

#[test]
fn reports_have_the_position_and_the_reason_of_a_suppression() {
    let reason = "<made> by \"Terraform\" & \u{1}";
    let suppressions =
        json!([{"object": "Deployment default/web", "field": FIELD, "reason": reason}]);
    let scenario = format!("{SCENARIO}suppressions: {suppressions}");
    let workspace = Workspace::new(&with_missing(&["old"]), &scenario);
    workspace.simulate("--junit junit.xml --sarif log.sarif", 0);

    let log: Value = serde_json::from_str(&workspace.read("log.sarif")).unwrap();
    let result = &log["runs"][0]["results"][0];
    assert_eq!(
        result["locations"][0]["physicalLocation"],
        json!({"artifactLocation": {"uri": "app.yaml"}, "region": {"startLine": LINE}})
    );
    assert_eq!(result["suppressions"][0]["justification"], reason);

    let script = "import xml.etree.ElementTree as tree; print(tree.parse('junit.xml').find('.//skipped').text)";
    let mut python = Command::new("python3");
    let parsed = run(python.current_dir(workspace.path()).args(["-c", script]), 0).stdout;
    assert!(parsed.contains("<made> by \"Terraform\" &"), "{parsed}");
}

#[test]
fn findings_point_into_charts_and_kustomizations() {
    let programs = trireme_testing::peers().join("kubectl-1.37");
    if !programs.join("helm").exists() {
        return trireme_testing::skip("helm and kubectl are missing; run scripts/peers.sh");
    }

    let workspace = Workspace::new("", SCENARIO);
    workspace.write(
        "chart/Chart.yaml",
        "{apiVersion: v2, name: shop, version: 1.0.0}",
    );
    workspace.write(
        "chart/templates/web.yaml",
        &with_missing(&["{{ .Values.config }}"]),
    );
    workspace.write(
        "chart/templates/capabilities.yaml",
        r#"{{ if not (.Capabilities.APIVersions.Has "policy/v1/PodDisruptionBudget") }}{{ fail "unknown kind" }}{{ end }}"#,
    );
    workspace.write("values.yaml", "config: absent");
    workspace.write("base/web.yaml", &with_missing(&["absent"]));
    workspace.write("base/kustomization.yaml", "resources: [web.yaml]");
    workspace.write(
        "overlay/kustomization.yaml",
        "{resources: [../base], namePrefix: shop-}",
    );

    for (flags, file) in [
        ("-f chart --values values.yaml", "chart/templates/web.yaml"),
        ("-k overlay", "base/web.yaml"),
        ("-f overlay", "base/web.yaml"),
    ] {
        let finding =
            report(workspace.simulator(flags).env("PATH", &programs), 1)["findings"][0].take();
        assert_eq!(finding["file"], file);
        assert_eq!(finding["line"], LINE);
        assert!(finding["explanation"].to_string().contains("absent"));
    }
}

#[test]
fn an_accepted_denial_hides_no_other_denial_of_its_policy() {
    let manifests = |allowed_port: u16| {
        let policy = format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: web}},
              spec: {{podSelector: {{matchLabels: {{app: web}}}}, policyTypes: [Egress], egress: [{{ports: [{{port: {allowed_port}}}]}}]}}}}"
        );
        [APPLICATION, &APPLICATION.replace("web", "api"), &policy].join("---\n")
    };
    let workspace = Workspace::new(
        &manifests(80),
        "{faults: [], applications: {web: {dependencies: [api]}}}",
    );
    workspace.simulate("--baseline accepted.yaml --update-baseline", 0);
    assert!(workspace.read("accepted.yaml").contains("DNS"));
    workspace.simulate("--baseline accepted.yaml", 0);

    workspace.write("app.yaml", &manifests(81));
    workspace.simulate("--baseline accepted.yaml", 1);
}

#[test]
fn a_baseline_entry_follows_its_container() {
    let as_root = with_container_field("securityContext: {runAsNonRoot: true, runAsUser: 0}");
    let workspace = Workspace::new(&as_root, SCENARIO);
    workspace.simulate("", 1);
    workspace.simulate("--baseline known.yaml --update-baseline", 0);

    let containers = "- {name: logs, image: logs}\n        - name: app";
    workspace.write("app.yaml", &as_root.replace("- name: app", containers));
    workspace.simulate("--baseline known.yaml", 0);
}

const INGRESS: &str =
    "---\n{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web},
  spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}\n";

/// Every subset of the changes is applied to an application whose single replica is in the baseline.
#[test]
fn a_baseline_accepts_harmless_changes_and_nothing_that_is_worse() {
    let harmless = [
        ("image: web", "image: web:2"),
        (
            "metadata: {name: web}\n",
            "metadata: {name: web, labels: {a: b}}\n",
        ),
    ];
    let harmful = [
        ("replicas: 1", "replicas: 0"),
        (
            "periodSeconds: 2",
            "periodSeconds: 2, initialDelaySeconds: 40",
        ),
        (
            "      containers:",
            "      tolerations: [{operator: Exists, effect: NoExecute}]\n      containers:",
        ),
        (
            "ports: [{port: 80}]}}\n",
            &format!("ports: [{{port: 80}}]}}}}\n{INGRESS}"),
        ),
    ];
    let workspace = Workspace::new(&single_replica(), TWO_NODES);
    workspace.simulate("--baseline known.yaml --update-baseline", 0);

    let changes = [&harmless[..], &harmful].concat();
    for subset in (1..1_u32 << changes.len()).filter(|subset| subset.count_ones() <= 2) {
        let chosen = changes
            .iter()
            .enumerate()
            .filter(|(index, _)| subset >> index & 1 == 1);
        let manifests = chosen.fold(single_replica(), |text, (_, (old, new))| {
            assert!(text.contains(old), "{old}");
            text.replace(old, new)
        });
        workspace.write("app.yaml", &manifests);
        let is_worse = subset >> harmless.len() != 0;
        workspace.simulate("--baseline known.yaml", is_worse.into());
    }
}

#[test]
fn a_baseline_without_rules_accepts_one_replica_but_not_zero() {
    let workspace = Workspace::new(&single_replica(), TWO_NODES);
    workspace.write(
        "known.yaml",
        "[{object: Deployment default/web, field: spec.replicas, reason: a demo}]",
    );
    workspace.simulate("--baseline known.yaml", 0);

    let no_replicas = APPLICATION.replace("replicas: 2", "replicas: 0");
    workspace.write("app.yaml", &no_replicas);
    workspace.simulate("--baseline known.yaml", 1);

    workspace.write("app.yaml", &single_replica());
    workspace.simulate("--baseline known.yaml --update-baseline", 0);
    let updated = workspace.read("known.yaml");
    assert!(updated.contains("a demo"), "{updated}");
    assert!(updated.contains("unreadySeconds"), "{updated}");
}

#[test]
fn the_threshold_selects_the_severities_that_fail() {
    let without_hook = single_replica().replace("lifecycle", "# lifecycle");
    let workspace = Workspace::new(&without_hook, TWO_NODES);
    workspace.simulate("--fail-on warning", 1);
    workspace.simulate("--fail-on error --junit junit.xml --sarif log.sarif", 0);

    let log: Value = serde_json::from_str(&workspace.read("log.sarif")).unwrap();
    let results = &log["runs"][0]["results"];
    let level = |index: usize| [&results[index]["ruleId"], &results[index]["level"]];
    assert_eq!(level(0), ["single-replica", "warning"]);
    assert_eq!(level(1), ["pre-stop", "note"]);
    let junit = workspace.read("junit.xml");
    assert!(junit.contains("<skipped message=\"warning: "));

    workspace.write(
        "scenario.yaml",
        "expectations: [{workload: web, readyReplicas: 1}]",
    );
    workspace.simulate("--fail-on error", 1);
}

#[test]
fn each_finding_replays_and_has_its_timeline() {
    let unused_budget =
        "---\n{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: web},
      spec: {maxUnavailable: 1, selector: {matchLabels: {app: unused}}}}";
    let workspace = Workspace::new(&(single_replica() + unused_budget), TWO_NODES);
    let findings = workspace.simulate("--report page.html", 1)["findings"].take();
    let page = workspace.read("page.html");
    assert!(page.contains("succeeded, recovered in"));

    assert_eq!(findings.as_array().unwrap().len(), 2);
    for (index, finding) in findings.as_array().unwrap().iter().enumerate() {
        let flags = finding["replay"].as_str().unwrap();
        // The run without faults shows nothing about the budget.
        let has_timeline = page.contains(&format!("Run with {flags}<"));
        assert_eq!(
            has_timeline,
            finding["rule"] != "budget-selector",
            "{flags}"
        );
        let replayed = workspace.simulate(flags.strip_prefix("--seed 0").unwrap(), 1);
        assert_eq!(replayed["findings"][index]["evidence"], finding["evidence"]);
    }
}
