//! The verdicts and the advice of `trireme simulate`.

use serde::Deserialize;
use serde_json::Value;
use trireme_scenario::Timeline;

use crate::workspace::{
    APPLICATION, TWO_NODES, Workspace, simulate, single_replica, with_container_field,
};

fn three_members() -> String {
    APPLICATION
        .replace("Deployment", "StatefulSet")
        .replace("replicas: 2", "replicas: 3")
}

fn success_percent(report: &Value, service: &str) -> f64 {
    let result = &report["simulated"]["services"][service];
    result["successPercent"].as_f64().unwrap()
}

#[test]
fn an_isolated_fault_replays_exactly() {
    let workspace = Workspace::new(&single_replica(), "{}");
    let report = workspace.simulate("", 1);
    let replay = report["replay"].as_str().unwrap();
    let flags = replay.strip_prefix("--seed 0").unwrap();
    assert_eq!(report["simulated"]["faults"].as_array().unwrap().len(), 1);
    assert!(workspace.simulate(flags, 1)["simulated"] == report["simulated"]);
}

#[test]
fn the_profile_decides_the_time_of_a_failover() {
    let scenario = "{nodes: [{zone: a, cpu: '64'}, {zone: b, cpu: '1'}], faults: [{type: node-loss, target: a-1, at: 1s, for: 7m}]}";
    let manifests = with_container_field("resources: {requests: {cpu: 1}}")
        .replace("replicas: 2", "replicas: 1");
    let workspace = Workspace::new(&manifests, scenario);
    for (profile, expected_s) in [("trireme", 12..20), ("kubernetes", 345..360)] {
        let report = workspace.simulate(&format!("--profile {profile}"), 1);
        let result = &report["simulated"]["services"]["web"];
        let recovery_s = result["recoveryMs"].as_u64().unwrap() / 1000;
        assert_eq!(report["profile"], profile);
        assert!(expected_s.contains(&recovery_s), "{profile}: {recovery_s}s");
    }
}

#[test]
fn skipping_idle_time_keeps_the_success_rate() {
    let run = |other_expectation: &str| {
        let scenario = format!(
            "{{duration: 4m, nodes: [{{zone: a}}, {{zone: b}}], load: [{{service: web, rate: 50}}],
              faults: [{{type: zone-loss, target: a, at: 60500ms, for: 1m}}],
              expectations: [{{service: web, successRate: 90%}}, {other_expectation}]}}"
        );
        let report = simulate(APPLICATION, &scenario, 0);
        let seconds = &report["simulated"]["timeline"]["seconds"];
        assert_eq!(seconds.as_array().unwrap().len(), 240);
        success_percent(&report, "web")
    };
    let skipped = run("");
    // An expectation about the latency needs every request.
    let complete = run("{service: web, latencyP99: 1m}");
    assert!(
        complete < 99.0 && (skipped - complete).abs() < 0.7,
        "{skipped} and {complete}"
    );
}

/// Returns the times in milliseconds of a run's events that end with `suffix`.
fn event_times(report: &Value, suffix: &str) -> Vec<u64> {
    let timeline = Timeline::deserialize(&report["simulated"]["timeline"]).unwrap();
    let events = timeline.events.iter();
    let matching = events.filter(|event| event.text.ends_with(suffix));
    matching.map(|event| event.at.0).collect()
}

#[test]
fn only_a_lost_node_is_detected_and_within_the_grace_period() {
    // The times cover one period of the heartbeats.
    for at_ms in (20_000..23_000).step_by(500) {
        let scenario = format!(
            "{{duration: 1m, nodes: [{{zone: a}}, {{zone: b}}],
              faults: [{{type: leader-loss, at: 1s}}, {{type: zone-loss, target: a, at: {at_ms}ms}}],
              expectations: [{{service: web, latencyP99: 1m}}]}}"
        );
        let report = simulate(APPLICATION, &scenario, 0);
        let times = event_times(&report, "is not ready");
        let expected = at_ms + 7_400..at_ms + 10_700;
        assert!(
            times.len() == 1 && expected.contains(&times[0]),
            "{at_ms}: {times:?}"
        );
    }
}

#[test]
fn omitting_the_status_of_deployments_keeps_the_time_of_a_replacement() {
    let ready_at = |other_fault: &str| {
        let scenario = format!(
            "{{duration: 1m, applications: {{web: {{startup: 9s}}}},
              faults: [{{type: pod-kill, target: web, at: 1s}}, {other_fault}]}}"
        );
        event_times(&simulate(APPLICATION, &scenario, 0), "is ready")[0]
    };
    let without_status = ready_at("");
    let with_status = ready_at("{type: rollout, target: web, at: 20s}");
    assert!(
        without_status > 10_000 && without_status.abs_diff(with_status) < 100,
        "{without_status} and {with_status}"
    );
}

#[test]
fn omitted_pod_statuses_and_a_shared_load_pod_keep_the_course_of_a_failover() {
    let manifests = format!("{APPLICATION}\n---\n{}", APPLICATION.replace("web", "api"));
    // The node returns before its loss is detected, before its pods are evicted, or after that.
    for length in ["3s", "12s", "40s"] {
        let run = |other_expectation: &str| {
            let scenario = format!(
                "{{duration: 70s, nodes: [{{zone: a}}, {{zone: b}}],
                  applications: {{web: {{startup: 9s}}, api: {{startup: 9s}}}},
                  load: [{{service: web, rate: 50}}, {{service: api, rate: 50}}],
                  faults: [{{type: zone-loss, target: a, at: 5s, for: {length}}}],
                  expectations: [{{service: web, successRate: 50%}}, {other_expectation}]}}"
            );
            simulate(&manifests, &scenario, 0)
        };
        let reports = [run(""), run("{service: web, latencyP99: 1m}")];

        for suffix in ["is not ready", "is ready"] {
            let [reduced, complete] = reports.each_ref().map(|report| event_times(report, suffix));
            let are_close = reduced
                .iter()
                .zip(&complete)
                .all(|(one, other)| one.abs_diff(*other) <= 1_100);
            assert!(
                reduced.len() == 2 && complete.len() == 2 && are_close,
                "{length}, {suffix}: {reduced:?} and {complete:?}"
            );
        }
        for service in ["web", "api"] {
            let reduced = success_percent(&reports[0], service);
            let complete = success_percent(&reports[1], service);
            assert!(
                (reduced - complete).abs() < 1.5,
                "{length}, {service}: {reduced} and {complete}"
            );
        }
    }
}

#[test]
fn a_slow_first_start_fails_the_probes_that_restart_a_container() {
    for probe in ["livenessProbe", "startupProbe"] {
        let manifests = APPLICATION.replace("readinessProbe", probe);
        let scenario = "{applications: {web: {startup: 30s}}, faults: []}";
        let report = simulate(&manifests, scenario, 1);
        assert!(report["findings"].to_string().contains(probe), "{probe}");
    }
}

#[test]
fn a_single_writer_is_never_told_to_scale() {
    let database = single_replica().replace("image: web", "image: mysql:8");
    let report = simulate(&database, "{}", 0);
    assert!(report["assumptions"].to_string().contains("single writer"));

    let scenario = "expectations: [{workload: web, readyReplicas: 1}]";
    let report = simulate(&database, scenario, 1);
    for finding in report["findings"].as_array().unwrap() {
        assert!(
            finding["field"] != "spec.replicas"
                && !finding["suggestion"].to_string().contains("replica"),
            "{finding}"
        );
    }
}

#[test]
fn only_a_service_with_a_cluster_ip_is_told_to_use_a_virtual_service() {
    let scenario = "{duration: 10s, faults: [{type: errors, target: web, at: 2s}], expectations: [{service: web, successRate: 99%}]}";
    for (cluster_ip, is_suggested) in [("''", true), ("None", false)] {
        let manifests = APPLICATION.replace(
            "ports: [{port",
            &format!("clusterIP: {cluster_ip}, ports: [{{port"),
        );
        let findings = simulate(&manifests, scenario, 1)["findings"].take();
        assert!(findings[0].is_object());
        assert_eq!(
            findings.to_string().contains("VirtualService"),
            is_suggested
        );
    }
}

#[test]
fn a_budget_reveals_a_quorum() {
    let budget = "---\n{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: web}, spec: {minAvailable: 2, selector: {matchLabels: {app: web}}}}";
    let members = three_members();
    let scenario = "{duration: 15s, faults: [{type: pod-failure, target: web, pods: 2, at: 1s}], expectations: [{service: web, recovery: 5s}]}";
    simulate(&members, scenario, 0);
    simulate(&(members + budget), scenario, 1);
}

#[test]
fn a_check_that_the_scenario_omits_becomes_an_assumption_and_fails_a_strict_run() {
    let scenario = "{nodes: [{zone: a}], faults: [{type: rollout, at: 1s}], expectations: [{service: web, successRate: 100%}]}";
    let report = Workspace::new(APPLICATION, scenario).simulate("--strict", 0);
    assert_eq!(report["assumptions"], Value::Array(Vec::new()));

    let quota = "---\n{apiVersion: v1, kind: ResourceQuota, metadata: {name: full}, spec: {hard: {pods: 2}}}";
    let workspace = Workspace::new(&format!("{APPLICATION}{quota}"), scenario);
    let report = workspace.simulate("", 0);
    assert!(report["assumptions"].to_string().contains("never finishes"));
    workspace.simulate("--strict", 1);
}

#[test]
fn valid_variants_pass() {
    let headless = APPLICATION.replace("ports: [{port", "clusterIP: None, ports: [{port");
    simulate(&headless, "{}", 0);

    let named_port = with_container_field("ports: [{name: http, containerPort: 80}]")
        .replace("[{port: 80}]", "[{port: 80, targetPort: http}]");
    let scenario = "{faults: [], applications: {web: {ports: []}}}";
    simulate(&named_port, scenario, 0);

    let undeclared_health_port = named_port.replace(
        "readinessProbe: {tcpSocket: {port: 80}",
        "livenessProbe: {tcpSocket: {port: 81}}\n          readinessProbe: {tcpSocket: {port: 81}",
    );
    let report = simulate(&undeclared_health_port, "faults: []", 0);
    assert!(report["assumptions"].to_string().contains("Port 81"));
}

#[test]
fn a_removed_api_version_fails() {
    let budget = "{apiVersion: policy/v1beta1, kind: PodDisruptionBudget, metadata: {name: web}}";
    let report = simulate(&format!("{APPLICATION}---\n{budget}"), "faults: []", 1);
    assert_eq!(report["findings"][0]["field"], "apiVersion");
}

#[test]
fn a_rollout_must_keep_the_quorum_of_a_database() {
    let members = three_members().replace("image: web", "image: etcd");
    let scenario =
        "{applications: {web: {startup: 15s}}, faults: [{type: rollout, target: web, at: 1s}]}";
    simulate(&members, scenario, 0);

    let without_probe = members.replace("readinessProbe", "# readinessProbe");
    let report = simulate(&without_probe, scenario, 1);
    assert!(report["findings"].to_string().contains("readinessProbe"));

    // A Service for peers gets no load.
    let peers_only = without_probe.replace(
        "ports: [{port",
        "clusterIP: None, publishNotReadyAddresses: true, ports: [{port",
    );
    let report = Workspace::new(&peers_only, scenario).simulate("--fail-on error", 1);
    assert_eq!(report["findings"][0]["rule"], "quorum-lost");
}

#[test]
fn a_lost_node_stays_away_until_its_pods_are_replaced() {
    let worst_recovery = |manifests: &str| {
        let scenario = "{profile: kubernetes, nodes: [{zone: a, count: 2}]}";
        simulate(manifests, scenario, 1)["expectations"][0]["simulated"].take()
    };
    let outage_ms = worst_recovery(&single_replica())["value"].as_f64().unwrap();
    assert!((345e3..360e3).contains(&outage_ms), "{outage_ms}");

    let stays = "      tolerations: [{operator: Exists}]\n      containers:";
    let verdict = worst_recovery(&single_replica().replace("      containers:", stays));
    assert_eq!(
        verdict["observed"],
        "did not recover until the node returned"
    );
}

#[test]
fn recreate_may_be_a_choice_for_one_replica() {
    let recreate = single_replica().replace(
        "  selector: {matchL",
        "  strategy: {type: Recreate}\n  selector: {matchL",
    );
    let without_hook = recreate.replace("lifecycle: {preStop: {sleep: {seconds: 2}}}", "");
    Workspace::new(&recreate, TWO_NODES).simulate("--fail-on error", 1);
    let report = Workspace::new(&without_hook, TWO_NODES).simulate("--fail-on error", 0);
    assert!(report["findings"].to_string().contains("rollout-outage"));
}

#[test]
fn what_may_be_right_on_another_cluster_is_no_error() {
    let sidecar = "{apiVersion: networking.istio.io/v1, kind: Sidecar, metadata: {name: default},
      spec: {egress: [{hosts: [istio-system/*]}], outboundTrafficPolicy: {mode: REGISTRY_ONLY}}}";
    let cilium = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}}}
---
{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {name: allow}}";
    let affinity =
        "      affinity: {podAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [
        {namespaces: [platform], labelSelector: {}, topologyKey: kubernetes.io/hostname}]}}
      containers:";
    for manifests in [
        format!("{APPLICATION}---\n{sidecar}"),
        format!("{APPLICATION}---\n{cilium}"),
        APPLICATION.replace("      containers:", affinity),
    ] {
        Workspace::new(&manifests, TWO_NODES).simulate("--fail-on error --only-faults", 0);
    }
}

#[test]
fn the_lasting_effects_of_a_hang_and_of_an_eviction_are_noticed() {
    let cron_job = "{apiVersion: batch/v1, kind: CronJob, metadata: {name: sync}, spec: {schedule: '* * * * *', concurrencyPolicy: Forbid,
      jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: job, image: job}]}}}}}}";
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: cache}, spec: {containers: [{name: cache, image: cache}]}}";
    for (object, rule) in [(cron_job, "job-hang"), (pod, "bare-pod")] {
        let manifests = format!("{APPLICATION}---\n{object}");
        let report = simulate(&manifests, "nodes: [{zone: a, count: 3}]", 1);
        assert_eq!(report["findings"][0]["rule"], rule);
    }
}
