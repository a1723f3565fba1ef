//! Tests the alert rules with promtool. No alert fires for a healthy cluster, and each failure scenario fires only its
//! own alert.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::dashboard::monitoring::file;

/// The input series that describe a healthy cluster of three servers and one proxy. The values use promtool's notation
/// and cover 30 minutes, with one sample per minute. A series that contains the placeholder `N` is repeated once for
/// each server. Server 3 has no quota and no scheduled backups.
const HEALTHY: [(&str, &str); 31] = [
    ("trireme_raft_term{instance='N'}", "3x30"),
    ("trireme_raft_has_leader{instance='N'}", "1x30"),
    ("trireme_raft_voters{instance='N'}", "3x30"),
    ("trireme_raft_applied_index{instance='N'}", "100+60x30"),
    ("trireme_disk_full{instance='N'}", "0x30"),
    (
        "trireme_server_health_check{instance='N',check='disk'}",
        "1x28 0 1",
    ),
    (
        "trireme_server_alarm{instance='N',alarm='divergence'}",
        "0x30",
    ),
    ("trireme_store_repairs_total{instance='N'}", "1x30"),
    ("trireme_store_size_bytes{instance='N'}", "700x30"),
    ("trireme_store_quota_bytes{instance='N'}", "1000x30"),
    ("trireme_store_quota_bytes{instance='3'}", "0x30"),
    (
        "trireme_disk_fsync_duration_seconds_bucket{instance='N',le='0.256'}",
        "0+600x30",
    ),
    (
        "trireme_disk_fsync_duration_seconds_bucket{instance='N',le='1.024'}",
        "0+600x30",
    ),
    (
        "trireme_disk_fsync_duration_seconds_bucket{instance='N',le='+Inf'}",
        "0+600x30",
    ),
    (
        "trireme_raft_peer_round_trip_seconds{instance='N',peer='a'}",
        "0.15x30",
    ),
    (
        "trireme_raft_elections_total{instance='N',cause='transfer'}",
        "0+1x30",
    ),
    (
        "trireme_raft_elections_total{instance='N',cause='heartbeat_timeout'}",
        "5x30",
    ),
    (
        "trireme_backup_last_success_timestamp_seconds{instance='N'}",
        "0+60x30",
    ),
    ("trireme_backup_interval_seconds{instance='N'}", "300x30"),
    (
        "trireme_backup_last_success_timestamp_seconds{instance='3'}",
        "0x30",
    ),
    ("trireme_backup_interval_seconds{instance='3'}", "0x30"),
    (
        "trireme_certificate_renewal_timestamp_seconds{instance='N',certificate='server'}",
        "3600x30",
    ),
    (
        "trireme_certificate_expiration_timestamp_seconds{instance='N',certificate='ca'}",
        "300000000x30",
    ),
    (
        "trireme_certificate_expiration_timestamp_seconds{instance='N',certificate='server'}",
        "5400x30",
    ),
    ("apiserver_request_total{code='200'}", "0+600x30"),
    ("apiserver_request_total{code='503'}", "0+6x30"),
    (
        "apiserver_request_duration_seconds_bucket{verb='get',le='0.5'}",
        "0+600x30",
    ),
    (
        "apiserver_request_duration_seconds_bucket{verb='get',le='5'}",
        "0+600x30",
    ),
    (
        "apiserver_request_duration_seconds_bucket{verb='get',le='+Inf'}",
        "0+600x30",
    ),
    (
        "istio_requests_total{reporter='source',destination_service='web',response_code='200'}",
        "0+600x30",
    ),
    (
        "envoy_cluster_outlier_detection_ejections_active{cluster_name='web'}",
        "0x24 1 0x5",
    ),
];

/// The failure scenarios. Each entry has the name of the alert that must fire, a metric series, and the values of that
/// series that trigger the alert.
const SCENARIOS: [(&str, &str, &str); 22] = [
    ("TriremeNoServer", "trireme_raft_term{instance='N'}", "3x10"),
    (
        "TriremeNoLeader",
        "trireme_raft_has_leader{instance='2'}",
        "1x25 0x5",
    ),
    // Quorum is lost for long enough to fire this alert, but not yet `TriremeServerUnhealthy`.
    (
        "TriremeNoLeader",
        "trireme_server_health_check{instance='2',check='quorum'}",
        "1x28 0 0",
    ),
    (
        "TriremeServerMissing",
        "trireme_raft_voters{instance='2'}",
        "3x10",
    ),
    (
        "TriremeFrequentElections",
        "trireme_raft_term{instance='N'}",
        "3+1x30",
    ),
    (
        "TriremeServerBehind",
        "trireme_raft_applied_index{instance='2'}",
        "100x30",
    ),
    (
        "TriremeDiskFull",
        "trireme_disk_full{instance='2'}",
        "0x25 1x5",
    ),
    (
        "TriremeServerUnhealthy",
        "trireme_server_health_check{instance='2',check='disk'}",
        "1x25 0x5",
    ),
    (
        "TriremeStoreDiverged",
        "trireme_server_alarm{instance='2',alarm='divergence'}",
        "0x25 1x5",
    ),
    (
        "TriremeStoreRepaired",
        "trireme_store_repairs_total{instance='2'}",
        "0x10 _x5 1x14",
    ),
    (
        "TriremeStoreNearQuota",
        "trireme_store_size_bytes{instance='2'}",
        "900x30",
    ),
    (
        "TriremeFsyncSlow",
        "trireme_disk_fsync_duration_seconds_bucket{instance='2',le='0.256'}",
        "0+500x30",
    ),
    (
        "TriremePeerSlow",
        "trireme_raft_peer_round_trip_seconds{instance='2',peer='a'}",
        "0.3x30",
    ),
    (
        "TriremeLeaderFailures",
        "trireme_raft_elections_total{instance='2',cause='heartbeat_timeout'}",
        "0+1x30",
    ),
    (
        "TriremeBackupOverdue",
        "trireme_backup_last_success_timestamp_seconds{instance='2'}",
        "0x30",
    ),
    (
        "TriremeAuditEventsLost",
        "apiserver_audit_error_total{instance='2'}",
        "0+1x30",
    ),
    (
        "TriremeCertificateNotRenewed",
        "trireme_certificate_renewal_timestamp_seconds{instance='2',certificate='server'}",
        "60x30",
    ),
    (
        "TriremeCaExpiring",
        "trireme_certificate_expiration_timestamp_seconds{instance='N',certificate='ca'}",
        "86400x30",
    ),
    (
        "TriremeApiFails",
        "apiserver_request_total{code='503'}",
        "0+60x30",
    ),
    (
        "TriremeApiSlow",
        "apiserver_request_duration_seconds_bucket{verb='get',le='0.5'}",
        "0+500x30",
    ),
    (
        "TriremeServiceFails",
        "istio_requests_total{reporter='source',destination_service='web',response_code='0'}",
        "0+60x30",
    ),
    (
        "TriremeHostEjected",
        "envoy_cluster_outlier_detection_ejections_active{cluster_name='web'}",
        "1x30",
    ),
];

fn case(scenario: Option<(&str, &str, &str)>) -> Value {
    let overrides = scenario.map(|(_, series, values)| (series, values));
    let mut input = BTreeMap::new();
    for (series, values) in HEALTHY.into_iter().chain(overrides) {
        for server in ["'1'", "'2'", "'3'"] {
            input.insert(series.replace("'N'", server), values);
        }
    }
    let input = input.iter();
    let input = input.map(|(series, values)| json!({"series": series, "values": values}));
    let firing = scenario
        .iter()
        .map(|(name, ..)| json!({"labels": format!("{{alertname='{name}'}}"), "value": 1}));
    json!({
        "interval": "1m",
        "input_series": input.collect::<Value>(),
        "promql_expr_test": [{
            "expr": "group by (alertname) (ALERTS{alertstate='firing'})",
            "eval_time": "30m",
            "exp_samples": firing.collect::<Value>(),
        }],
    })
}

#[test]
fn each_alert_fires_only_for_its_scenario() -> Result<()> {
    let rules = file("alerts.yaml")?;
    let text = std::fs::read_to_string(&rules)?;
    let names = text.lines().filter_map(|it| it.split_once("- alert: "));
    let names: Vec<&str> = names.map(|(_, name)| name).collect();
    let mut covered = SCENARIOS.map(|it| it.0).to_vec();
    covered.dedup();
    ensure!(names == covered, "every alert needs a scenario: {names:?}");
    let cases = SCENARIOS.map(Some).into_iter().chain([None]).map(case);
    let tests = tempfile::NamedTempFile::new()?;
    let all = json!({"rule_files": [rules], "tests": cases.collect::<Value>()});
    std::fs::write(&tests, all.to_string())?;
    let output = Command::new("promtool")
        .args(["test", "rules"])
        .arg(tests.path())
        .output()
        .context("failed to run promtool (run scripts/peers.sh to download it)")?;
    ensure!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
