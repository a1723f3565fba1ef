//! The claims of the health metrics, and of the alerts that Prometheus would raise if those metrics kept their values.

use std::io::ErrorKind;
use std::process::Command;
use std::sync::Once;
use std::time::Duration;

use anyhow::{Result, ensure};
use http::Method;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{Claim, Claims};
use crate::api::{Client, Server};

const RULES: &str = include_str!("../../../packaging/monitoring/alerts.yaml");
/// A server that takes longer to respond makes no claim.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_METRICS_BYTES: usize = 16 << 20;
/// The metrics that describe a server's present state. The alerts on rates and ages need more than one scrape.
const STATE_METRICS: [&str; 8] = [
    "trireme_disk_full",
    "trireme_raft_has_leader",
    "trireme_raft_responding_witnesses",
    "trireme_raft_term",
    "trireme_raft_voters",
    "trireme_server_alarm",
    "trireme_server_health_check",
    "trireme_server_healthy",
];
/// The alerts whose summary says that the server accepts no writes.
const REJECTION_ALERTS: [&str; 2] = ["TriremeNoLeader", "TriremeDiskFull"];

pub(super) fn collect(runtime: &Runtime, servers: &[&Server], claims: &mut Claims) -> Result<()> {
    let mut series = Vec::new();
    let mut scraped = Vec::new();
    for server in servers {
        let scraping = async { tokio::time::timeout(SCRAPE_TIMEOUT, scrape(server)).await };
        let Ok(Some(metrics)) = runtime.block_on(scraping) else {
            continue;
        };

        let name = &server.name;
        let claim = match metrics.contains("\ntrireme_server_healthy 1\n") {
            true => Claim::Healthy(name.clone()),
            false => Claim::Alarm(format!("{name} is unhealthy")),
        };
        claims.add(&format!("the metrics of {name}"), claim);
        series.extend(
            metrics
                .lines()
                .filter_map(|line| constant_series(line, name)),
        );
        scraped.push(name);
    }

    let Some(alerts) = firing_alerts(series)? else {
        return Ok(());
    };
    for alert in &alerts {
        claims.add(&alert.name, Claim::Alarm(alert.instance.clone()));
        if REJECTION_ALERTS.contains(&alert.name.as_str()) {
            claims.add(&alert.name, Claim::RejectsWrites(alert.instance.clone()));
        }
    }
    for name in scraped {
        if alerts.iter().all(|alert| alert.instance != *name) {
            claims.add("the absence of alerts", Claim::Healthy(name.clone()));
        }
    }
    Ok(())
}

async fn scrape(server: &Server) -> Option<String> {
    let mut client = Client::new(server.clone());
    let response = client.open(Method::GET, "/metrics", "text/plain", None);
    let response = response.await.ok()?;
    if !response.status().is_success() {
        return None;
    }
    let body = trireme_rest_client::read_body(response.into_body(), MAX_METRICS_BYTES).await;
    String::from_utf8(body.ok()?.to_vec()).ok()
}

/// Converts a sample of a state metric into promtool's notation for ten minutes with that value.
fn constant_series(line: &str, instance: &str) -> Option<Value> {
    let (series, value) = line.rsplit_once(' ')?;
    let (metric, labels) = series.split_once('{').unwrap_or((series, "}"));
    let series = format!("{metric}{{instance=\"{instance}\",{labels}");
    STATE_METRICS
        .contains(&metric)
        .then(|| json!({"series": series, "values": format!("{value}x10")}))
}

struct Alert {
    name: String,
    /// Empty for an alert on the whole cluster.
    instance: String,
}

/// Evaluates the packaged rules with promtool. Returns `None` if that is not installed.
fn firing_alerts(series: Vec<Value>) -> Result<Option<Vec<Alert>>> {
    let directory = tempfile::tempdir()?;
    let query = json!({
        "expr": "group by (alertname, instance) (ALERTS{alertstate='firing'})",
        "eval_time": "10m",
    });
    let test = json!({
        "rule_files": ["alerts.yaml"],
        "tests": [{"interval": "1m", "input_series": series, "promql_expr_test": [query]}],
    });
    std::fs::write(directory.path().join("alerts.yaml"), RULES)?;
    std::fs::write(directory.path().join("test.json"), test.to_string())?;

    let mut promtool = Command::new("promtool");
    promtool.args(["test", "rules", "test.json"]);
    let output = match promtool.current_dir(directory.path()).output() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            static SKIPPED: Once = Once::new();
            SKIPPED.call_once(|| println!("status: skipped the alerts: promtool is not in PATH"));
            return Ok(None);
        }
        output => output?,
    };

    // The test expects no alert, so its failure lists those that fire.
    let failure = String::from_utf8_lossy(&output.stderr);
    let alerts: Vec<Alert> = failure.split('{').filter_map(parse_alert).collect();
    ensure!(
        output.status.success() == alerts.is_empty(),
        "promtool failed: {failure}"
    );
    Ok(Some(alerts))
}

fn parse_alert(labels: &str) -> Option<Alert> {
    let label = |name: &str| {
        let (_, rest) = labels.split_once(&format!("{name}=\""))?;
        Some(rest.split_once('"')?.0.to_owned())
    };
    Some(Alert {
        name: label("alertname")?,
        instance: label("instance").unwrap_or_default(),
    })
}
