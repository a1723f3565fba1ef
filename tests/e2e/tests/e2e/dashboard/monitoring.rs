//! Tests the Grafana dashboard and the alerts in `packaging/monitoring` with a Prometheus that scrapes the test
//! cluster.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use e2e::rest::Credential;
use e2e::{eventually, http};
use serde_json::{Value, json};

use crate::dashboard::{ChildGuard, Shop, TIMEOUT};

/// Prometheus address in the test's private network namespace.
const ADDRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 9090));

pub fn file(name: &str) -> Result<PathBuf> {
    Ok(std::fs::canonicalize("../../packaging/monitoring")?.join(name))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the API server proxy paths for the metrics of the `visitor` and `checkout` sidecars, and for the metrics of
/// the nodes that run them.
fn paths(shop: &Shop) -> Result<BTreeSet<String>> {
    let mut paths = BTreeSet::new();
    for app in ["app=visitor", "app=checkout"] {
        let pods = shop
            .kubectl
            .json(&["get", "pods", "-n", "shop", "-l", app])?;
        let pod = &pods["items"][0];
        let [name, node] = [&pod["metadata"]["name"], &pod["spec"]["nodeName"]]
            .map(|it| it.as_str().unwrap_or_default());
        paths.extend([
            format!("/api/v1/namespaces/shop/pods/{name}:15090/proxy/stats/prometheus"),
            format!("/api/v1/nodes/{node}/proxy/metrics/resource"),
        ]);
    }
    Ok(paths)
}

pub struct Prometheus {
    _process: ChildGuard,
    log: PathBuf,
    targets: usize,
}

impl Prometheus {
    pub fn start(shop: &Shop) -> Result<Prometheus> {
        let Credential::Certificate { certificate, key } = &shop.admin.credential else {
            bail!("the administrator has no certificate");
        };
        let mut targets = Vec::new();
        for name in ["server-1", "server-2", "server-3"] {
            let machine = shop.cluster.machine(name)?;
            let address = machine["address"]
                .as_str()
                .context("machine has no address")?;
            targets.push(json!({"targets": [format!("{address}:6443")]}));
        }

        let api = targets[0]["targets"].clone();
        targets.extend(paths(shop)?.iter().map(
            |path| json!({"targets": api, "labels": {"__metrics_path__": path, "instance": path}}),
        ));
        let configuration = json!({
            "global": {"scrape_interval": "3s", "evaluation_interval": "2s"},
            "rule_files": [file("alerts.yaml")?],
            "scrape_configs": [{
                "job_name": "trireme", "scheme": "https", "static_configs": targets,
                "tls_config": {"ca_file": shop.admin.ca_file, "cert_file": certificate, "key_file": key},
            }],
        });

        let directory = shop.cluster.scratch().join("prometheus");
        std::fs::create_dir(&directory)?;
        std::fs::write(directory.join("all.yaml"), configuration.to_string())?;
        let log = directory.join("log");
        let process = Command::new("prometheus")
            .args(["--config.file=all.yaml", "--storage.tsdb.path=data"])
            .arg(format!("--web.listen-address={ADDRESS}"))
            .current_dir(&directory)
            .stderr(File::create(&log)?)
            .spawn()
            .context("failed to start prometheus (run scripts/peers.sh to download it)")?;
        Ok(Prometheus {
            _process: ChildGuard(process),
            log,
            targets: targets.len(),
        })
    }

    fn api_get(&self, path: &str) -> Result<Value> {
        let response = http::get(ADDRESS, "localhost", &format!("/api/v1/{path}"), &[]);
        let response =
            response.with_context(|| std::fs::read_to_string(&self.log).unwrap_or_default())?;
        ensure!(response.status == 200, "{response:?}");
        Ok(serde_json::from_str::<Value>(&response.body)?["data"].take())
    }

    /// Runs a PromQL query, and returns the label sets of the resulting series that have a finite value.
    fn series(&self, query: &str) -> Result<Vec<Value>> {
        let encoded: String = query.bytes().map(|it| format!("%{it:02X}")).collect();
        let response = self.api_get(&format!("query?query={encoded}"))?;
        let has_number = |series: &&Value| {
            let number = series["value"][1].as_str().and_then(|it| it.parse().ok());
            number.is_some_and(f64::is_finite)
        };
        let found = items(&response["result"]).filter(has_number);
        Ok(found.map(|it| it["metric"].clone()).collect())
    }

    /// Waits until the query returns a series with these labels.
    fn wait_for_series(&self, query: &str, labels: &[&str]) -> Result<()> {
        eventually(query, TIMEOUT, || {
            let found = self.series(query)?;
            let has_labels = |it: &Value| labels.iter().all(|label| it[label].is_string());
            ensure!(
                found.iter().any(has_labels),
                "expected labels {labels:?} in {found:?}"
            );
            Ok(())
        })
        .map(drop)
    }

    /// Checks that the query of every Grafana panel returns data, and that the data has the labels that the panel's
    /// legend uses. Dashboard variables in the queries are substituted as Grafana would substitute them.
    pub fn check_panels(&self) -> Result<()> {
        eventually("all targets are scraped", TIMEOUT, || {
            let read = self.series("max_over_time(up[1h]) == 1")?;
            ensure!(read.len() == self.targets, "{}", self.api_get("targets")?);
            Ok(())
        })?;
        let dashboard: Value = serde_json::from_slice(&std::fs::read(file("grafana.json")?)?)?;
        for variable in items(&dashboard["templating"]["list"]).filter(|it| it["type"] == "query") {
            let query = variable["query"].as_str().unwrap_or_default();
            let inner = query.strip_prefix("label_values(");
            let inner = inner.and_then(|it| it.strip_suffix(')')?.split_once(", "));
            let (series, label) =
                inner.with_context(|| format!("unsupported variable query: {query}"))?;
            self.wait_for_series(series, &[label])?;
        }
        for panel in items(&dashboard["panels"]).filter(|it| it["type"] != "row") {
            ensure!(panel["targets"][0].is_object(), "{panel}");
            for target in items(&panel["targets"]) {
                let [query, legend] =
                    ["expr", "legendFormat"].map(|it| target[it].as_str().unwrap_or_default());
                let query = query
                    .replace("$__rate_interval", "5m")
                    .replace("$namespace", "(shop|bank)");
                let labels = legend.split("{{").filter_map(|it| it.split_once("}}"));
                let labels: Vec<&str> = labels.map(|(label, _)| label).collect();
                self.wait_for_series(&query, &labels)?;
            }
        }
        Ok(())
    }

    /// Checks the active Prometheus alerts for the sample shop. One alert must report the failing `web` route, and
    /// another the ejected `payments` host. No alert about the control plane servers may be active.
    pub fn check_alerts(&self) -> Result<()> {
        eventually("the expected alerts are active", TIMEOUT, || {
            let groups = self.api_get("rules")?;
            let rules = || items(&groups["groups"]).flat_map(|it| items(&it["rules"]));
            ensure!(rules().all(|it| it["health"] == "ok"), "{groups}");
            let summaries: Vec<&str> = rules()
                .flat_map(|it| items(&it["alerts"]))
                .filter_map(|it| it["annotations"]["summary"].as_str())
                .collect();
            for expected in [
                "requests to web.shop.svc.cluster.local are failing",
                "keeps ejecting hosts of outbound|80||payments.bank.svc.cluster.local",
            ] {
                ensure!(
                    summaries.iter().any(|it| it.contains(expected)),
                    "{summaries:?}"
                );
            }
            for name in ["TriremeNoServer", "TriremeNoLeader", "TriremeServerMissing"] {
                let is_inactive = |it: &Value| it["name"] == name && it["state"] == "inactive";
                ensure!(rules().any(is_inactive), "{summaries:?}");
            }
            Ok(())
        })
        .map(drop)
    }
}

fn expressions(value: &Value) -> Vec<&str> {
    match value {
        Value::Array(items) => items.iter().flat_map(expressions).collect(),
        Value::Object(fields) => {
            let direct = ["expr", "query"]
                .into_iter()
                .filter_map(|name| value[name].as_str());
            direct
                .chain(fields.values().flat_map(expressions))
                .collect()
        }
        _ => Vec::new(),
    }
}

/// Extracts the metric names and label names from the PromQL in `text`. Only names that contain an underscore are
/// returned, which includes every metric name. Function names and Grafana variables are excluded.
fn names(text: &str) -> impl Iterator<Item = &str> {
    let is_separator = |letter: char| !letter.is_alphanumeric() && !"_$".contains(letter);
    let words = text.split_inclusive(is_separator);
    words
        .filter(|word| word.contains('_') && !word.starts_with('$') && !word.ends_with('('))
        .map(move |word| word.trim_end_matches(is_separator))
}

pub fn check_referenced_series_exist(shop: &Shop) -> Result<()> {
    let mut scraped = shop.kubectl("get --raw /metrics")?;
    for path in paths(shop)? {
        scraped += &shop.kubectl(&format!("get --raw {path}"))?;
    }
    let samples = scraped.lines().filter(|line| !line.starts_with('#'));
    let mut served: BTreeSet<&str> = samples.flat_map(names).collect();
    // Only a server with an audit log exports this metric. The API server's audit test checks its name.
    served.insert("apiserver_audit_error_total");
    let read = |name| anyhow::Ok(std::fs::read_to_string(file(name)?)?);
    let dashboard: Value = serde_json::from_str(&read("grafana.json")?)?;
    let alerts: Value = trireme_yaml::from_str(&read("alerts.yaml")?)?;
    for document in [dashboard, alerts] {
        let referenced: BTreeSet<&str> =
            expressions(&document).into_iter().flat_map(names).collect();
        ensure!(
            referenced.contains("istio_requests_total"),
            "only {referenced:?} were found"
        );
        let absent: Vec<_> = referenced.difference(&served).collect();
        ensure!(
            absent.is_empty(),
            "these metrics are not exported: {absent:?}"
        );
    }
    Ok(())
}
