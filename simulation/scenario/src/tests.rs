use std::time::Duration;

use super::*;

const MANIFESTS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: web}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80}]}}
";

fn load_with(objects: &str, scenario: &[u8]) -> Result<(Scenario, Manifests), InputError> {
    let sources = Source::parse("app.yaml", objects.as_bytes(), drop)?;
    let mut manifests = Manifests::new(sources, None)?;
    let scenario = Scenario::load("s.yaml", scenario, &mut manifests, LoadOptions::default())?;
    Ok((scenario, manifests))
}

fn load(scenario: &str) -> Result<(Scenario, Manifests), InputError> {
    load_with(MANIFESTS, scenario.as_bytes())
}

/// Encodes text as UTF-16, with a byte order mark.
fn utf16(text: &str) -> Vec<u8> {
    let text = format!("\u{feff}{text}");
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// Returns a timeline with one request per second, which fails for each `x`.
fn timeline(pattern: &str) -> Timeline {
    let seconds = pattern.chars().map(|mark| {
        let status = if mark == 'x' { 503 } else { 200 };
        let mut second = Second::default();
        let requests = second.requests.entry("web".into()).or_default();
        requests.record(Some(status), Duration::from_millis(7));
        second
    });
    Timeline {
        seconds: seconds.collect(),
        ..Timeline::default()
    }
}

#[test]
fn errors_name_the_file_line_and_field() {
    for (text, expected) in [
        ("load: []\nduration: soon", "2: duration: invalid value"),
        (
            "load:\n- service: web\n  rat: 5",
            "3: load[0]: unknown field `rat`",
        ),
        (
            "load:\n- service: web\n- rate: 5\n  service: wob",
            "4: load[1].service: \"wob\" is not a Service",
        ),
        ("load:\n- service: web\n  rate: .nan", ""),
        (
            "faults:\n- at: 1s\n  type: meteor",
            "3: faults[0].type: unknown variant `meteor`",
        ),
        (
            "duration: 10s\nfaults:\n- type: rollout\n  at: 20s",
            "4: faults[0].at: the scenario ends at 10s",
        ),
        (
            "faults:\n- type: zone-loss\n  at: 1s\n  target: z",
            "4: faults[0].target: \"z\" is not a zone",
        ),
        (
            "faults:\n- {type: latency, at: 1s}",
            "2: faults[0].delay: is required",
        ),
        (
            "faults:\n- {type: rollout, random: 1001}",
            "2: faults: 1001 faults exceed",
        ),
        ("nodes:\n- resources: {gpu: 1}", "2: nodes[0].resources:"),
        (
            "nodes:\n- resources: {a.io/gpu: many}",
            "2: nodes[0].resources:",
        ),
        ("nodes:\n- count: 4000000000", "2: nodes[0].count:"),
        (
            "applications:\n  web:\n    calls: [web]",
            "3: applications.web.calls[0]: the calls form a cycle",
        ),
        ("applications:\n  web: {}\n  web: {}", "2: duplicate field"),
        (
            "expectations:\n- workload: web\n  readyReplicas: 4",
            "3: expectations[0].readyReplicas: web has only 3",
        ),
        (
            "expectations:\n- service: web\n  successRate: 0.99",
            "3: expectations[0].successRate: invalid value",
        ),
        (
            "suppressions:\n- {object: a, field: b, reason: ' '}",
            "2: suppressions[0].reason: must say why",
        ),
        (
            "expectations:\n- {check: wiring, service: web}",
            "2: expectations[0]: a check excludes",
        ),
        (
            "applications:\n  web: {quorum: 4}",
            "2: applications.web.quorum: web has only 3",
        ),
        (
            "applications:\n  web: {memory: lots}",
            "2: applications.web.memory: invalid value",
        ),
        ("# nothing\n", "1: "),
    ] {
        let error = load(text).expect_err(text).to_string();
        assert!(error.starts_with(&format!("s.yaml:{expected}")), "{error}");
    }
}

#[test]
fn encodings_and_line_ends_do_not_matter() {
    let text = "faults: []\r\nduration: 1m\r\n";
    for bytes in [format!("\u{feff}{text}").into_bytes(), utf16(text)] {
        let (scenario, _) = load_with(MANIFESTS, &bytes).unwrap();
        assert_eq!(scenario.duration, Millis(60_000));
    }
}

#[test]
fn the_default_loses_machines_rolls_out_and_upgrades_the_nodes() {
    let (scenario, manifests) = load("{}").unwrap();
    let targets: Vec<_> = scenario
        .plan(&manifests, 0)
        .into_iter()
        .map(|fault| fault.target)
        .collect();
    assert_eq!(
        targets,
        [
            "a-1", "a-2", "b-1", "b-2", "c-1", "c-2", "a", "b", "c", "", "web", ""
        ]
    );
}

#[test]
fn recovery_is_the_longest_outage() {
    let (scenario, _) = load("expectations: [{service: web, recovery: 4s}]").unwrap();
    for (pattern, passed, observed) in [
        ("...", true, "0s"),
        (".xx.....xxxx.", true, "4s"),
        (".x...x.", false, "5s"),
        ("..x", false, "did not recover"),
        ("", false, "no data"),
    ] {
        let verdict = scenario.expectations[0].verdict(&timeline(pattern).seconds);
        assert_eq!(verdict.passed, passed, "{pattern}");
        assert_eq!(verdict.observed, observed, "{pattern}");
    }
}

#[test]
fn a_guard_is_not_diluted_by_earlier_successes() {
    let (scenario, _) =
        load("expectations: [{service: web, successRate: 80%, guard: true}]").unwrap();
    let trips = |end| scenario.expectations[0].trips(&timeline(&(".".repeat(100) + end)).seconds);
    assert_eq!((trips("xx"), trips("xxx")), (false, true));
}

#[test]
fn user_text_stays_text_in_the_page() {
    let text = "'\"><script>alert(1)</script>";
    let mut timeline = timeline(".x");
    timeline.add_event(Lane::Faults, Millis(0), Millis(1), text.into());
    timeline.seconds[0].ready.insert(text.into(), 1);
    timeline.violations.push(text.into());
    let page = Report {
        title: text.into(),
        notes: vec![text.into()],
        simulated: Run::new(0, Vec::new(), timeline),
        ..Report::default()
    }
    .html();
    assert!(page.contains("alert(1)") && !page.contains("<script") && !page.contains("'\"><s"));
}

#[test]
fn manifests_are_read_as_by_kubectl() {
    let text =
        b"{apiVersion: v1, kind: Pod, spec: {hostPID: no, hostPID: yes, <<: {priority: 010}}}";
    let mut warnings = Vec::new();
    let sources = Source::parse("app.yaml", text, |warning| warnings.push(warning)).unwrap();

    let spec = &sources[0].object["spec"];
    assert_eq!(spec["hostPID"], true);
    assert_eq!(spec["priority"], 8);
    assert!(warnings[0].contains("spec.hostPID"), "{warnings:?}");
}

/// Loads the default scenario for a Deployment with this container, and for further objects.
fn infer(container: &str, others: &str) -> (Application, Manifests) {
    let web = MANIFESTS.replace("image: web", container);
    let (scenario, manifests) = load_with(&format!("{web}---\n{others}"), b"{}").unwrap();
    (scenario.application("web"), manifests)
}

#[test]
fn an_undeclared_port_is_a_mistake_only_without_other_evidence() {
    for (fields, is_mistake) in [
        ("image: web", false),
        ("ports: [{containerPort: 81}]", true),
        (
            "ports: [{containerPort: 81}], args: ['--listen=:80']",
            false,
        ),
        (
            "ports: [{containerPort: 81}], args: ['http://other:80']",
            true,
        ),
        (
            "ports: [{containerPort: 81}], readinessProbe: {tcpSocket: {port: 80}}",
            false,
        ),
    ] {
        let (_, manifests) = infer(fields, "");
        let mistakes = manifests.findings.mistakes().count();
        assert_eq!(mistakes, usize::from(is_mistake), "{fields}");
    }
}

#[test]
fn dependencies_need_more_than_a_matching_word() {
    let api = MANIFESTS.replace("web", "api");
    for (variable, expected) in [
        ("{name: API_HOST, value: api}", &["api"][..]),
        (
            "{name: A, value: 'postgres://user:secret@api.default.svc:80/db'}",
            &["api:80"],
        ),
        ("{name: MODE, value: api}", &[]),
        ("{name: API_URL, value: 'https://api.example.com'}", &[]),
        ("{name: OWN_URL, value: 'http://web'}", &[]),
    ] {
        let (application, _) = infer(&format!("env: [{variable}]"), &api);
        assert_eq!(application.dependencies, expected, "{variable}");
    }
}

#[test]
fn the_values_of_secrets_are_not_kept() {
    let (_, manifests) = infer(
        "image: web",
        "{apiVersion: v1, kind: Secret, metadata: {name: a}, stringData: {key: hunter2}}",
    );
    let secret = manifests
        .config("Secret", "default", "a")
        .unwrap()
        .to_string();
    assert!(secret.contains("key") && !secret.contains("hunter2"));
}

#[test]
fn a_field_has_the_same_line_in_every_encoding() {
    let text = format!("# comment\n---\n---\n{MANIFESTS}");
    let crlf = text.replace('\n', "\r\n");
    for bytes in [crlf.into_bytes(), utf16(&text), text.into_bytes()] {
        let sources = Source::parse("app.yaml", &bytes, drop).unwrap();
        let line = |index: usize, field| sources[index].origin.as_ref().unwrap().line_of(field);
        assert_eq!(line(0, "spec.replicas"), 9);
        assert_eq!(line(0, "spec.template.absent"), 11);
        assert_eq!(line(1, "spec.ports[0]"), 13);
    }
}

#[test]
fn the_manual_describes_each_rule_under_its_severity() {
    let manual = include_str!("../../../docs/testing/simulation-rules.md");
    for rule in Rule::ALL {
        let (before, _) = manual
            .split_once(&format!("**`{rule}`**: "))
            .unwrap_or_else(|| panic!("{rule}"));
        let heading = before.rsplit("## ").next().unwrap().to_lowercase();
        assert!(heading.starts_with(&rule.severity().to_string()), "{rule}");
    }
    assert_eq!(manual.matches("`**: ").count(), Rule::ALL.len());
}

#[test]
fn equal_warnings_are_one_group_and_errors_come_first() {
    let mut findings = finding::Findings::default();
    let mut add = |rule, name: &str| {
        let object = serde_json::json!({"kind": "Deployment", "metadata": {"name": name}});
        findings
            .add(rule, &object, "spec")
            .because("An explanation.")
            .suggest("A suggestion.");
    };
    for number in 0..12 {
        add(Rule::SingleReplica, &format!("app-{number}"));
    }
    add(Rule::NoReplicas, "web");

    let (scenario, manifests) = load("{}").unwrap();
    let mut report = Report {
        findings: findings.into_vec(),
        ..Report::default()
    };
    report.finish(&manifests, &scenario);

    let text = report.text(Detail::Brief);
    assert!(text.starts_with("error [no-replicas]"), "{text}");
    assert!(text.contains("12 Deployments have one replica"), "{text}");
    let totals = text.lines().last().unwrap();
    assert!(totals.contains("1 error(s), 12 warning(s)"), "{text}");
    assert_eq!(text.matches("An explanation.").count(), 2);

    let full_text = report.text(Detail::Full);
    assert_eq!(full_text.matches("An explanation.").count(), 13);
}
