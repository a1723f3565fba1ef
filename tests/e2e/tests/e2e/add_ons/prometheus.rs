//! Scrapes a cluster as kube-prometheus-stack does, and evaluates queries in a real Prometheus.
//!
//! The chart is not part of this repository. If `TRIREME_STACK_MANIFESTS` names a file with the output of `helm
//! template`, the test also loads the chart's own rules and requires its alerts to fire.

use std::fs::{self, File};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::{ChildGuard, Cluster, eventually, http};
use serde_json::{Value, json};

use crate::add_ons::{Fixture, TIMEOUT, address};

const LISTEN: &str = "127.0.0.1:9091";
const VALUES: &str = include_str!("../../../../../packaging/monitoring/kube-prometheus-stack.yaml");

/// The stack's alerts for the faults that the test causes, and a query with the labels on which each alert depends.
const ALERTS: [(&str, &str); 3] = [
    (
        "KubePersistentVolumeFillingUp",
        "kubelet_volume_stats_available_bytes{persistentvolumeclaim='small'} / kubelet_volume_stats_capacity_bytes < 0.01",
    ),
    (
        "CPUThrottlingHigh",
        "rate(container_cpu_cfs_throttled_periods_total{container='main'}[1m]) / rate(container_cpu_cfs_periods_total[1m]) > 0.5",
    ),
    (
        "KubeAPIErrorBudgetBurn",
        "rate(apiserver_request_total{job='apiserver',verb='POST',code='500',scope='namespace'}[1m]) > 0",
    ),
];

/// Each query must have a positive result.
const QUERIES: &str = "\
apiserver_request_sli_duration_seconds_bucket{job='apiserver',verb='LIST',scope='cluster',le=~'30(.0)?'}
apiserver_client_certificate_expiration_seconds_count{job='apiserver'}
kubernetes_build_info{job='kubelet',git_version=~'v1.*'}
etcd_disk_wal_fsync_duration_seconds_count{job='kube-etcd'}
etcd_disk_backend_commit_duration_seconds_count{job='kube-etcd'}
etcd_server_leader_changes_seen_total{job='kube-etcd'}
etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes
scheduler_scheduling_attempt_duration_seconds_count{job='kube-scheduler',result='scheduled'}
scheduler_pod_scheduling_sli_duration_seconds_count{job='kube-scheduler'}
workqueue_queue_duration_seconds_count{job='kube-controller-manager',name='deployment'}
sum(workqueue_depth) == bool 0
kubeproxy_sync_proxy_rules_duration_seconds_count{job='kube-proxy'}
kubeproxy_network_programming_duration_seconds_count{job='kube-proxy'}
process_resident_memory_bytes{job='kube-proxy'}
rest_client_requests_total{job='kubelet',code='200'}
coredns_dns_requests_total{type='A',proto='udp'}
coredns_dns_responses_total{rcode='NXDOMAIN'}
kubelet_pod_start_duration_seconds_count
storage_operation_duration_seconds_count{status='success'}
volume_manager_total_volumes{state='actual_state_of_world'}";

const OBJECTS: &str = "
apiVersion: v1
kind: PersistentVolume
metadata: {name: small}
spec:
  capacity: {storage: 1Mi}
  accessModes: [ReadWriteOnce]
  storageClassName: small
  local: {path: VOLUME}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: small}
spec: {storageClassName: small, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: broken}
webhooks:
- name: broken.example.com
  clientConfig: {service: {name: absent, namespace: default}}
  rules: [{operations: [CREATE], apiGroups: [''], apiVersions: [v1], resources: [resourcequotas]}]
  sideEffects: None
  admissionReviewVersions: [v1]
";

/// A blank block device that a pod can fill.
struct LoopDevice(String);

impl LoopDevice {
    fn attach() -> Result<LoopDevice> {
        let file = tempfile::NamedTempFile::new()?;
        file.as_file().set_len(8 << 20)?;
        let output = Command::new("losetup")
            .args(["--find", "--show"])
            .arg(file.path())
            .output()?;
        ensure!(output.status.success(), "losetup: {output:?}");
        Ok(LoopDevice(
            String::from_utf8(output.stdout)?.trim().to_owned(),
        ))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

/// Returns the chart's jobs and those of our values file. Debian's Prometheus needs static targets.
fn jobs(fixture: &Fixture, cluster: &Cluster) -> Result<Vec<Value>> {
    fixture.run("create serviceaccount prometheus")?;
    fixture.run("create clusterrolebinding prometheus --clusterrole=cluster-admin --serviceaccount=default:prometheus")?;
    let token = fixture.run("create token prometheus")?;
    let ca_file = cluster.scratch().join("ca.crt");
    fs::write(
        &ca_file,
        fixture.run(r"get configmap kube-root-ca.crt -o=jsonpath={.data.ca\.crt}")?,
    )?;

    let server = address(cluster, "server-1")? + ":6443";
    let node = address(cluster, "node-1")? + ":10250";
    let job = |name: &str, target: &str, path: &str| {
        json!({
            "job_name": format!("{name}{path}"), "scheme": "https", "metrics_path": path,
            "authorization": {"credentials": token.trim()}, "tls_config": {"ca_file": ca_file},
            "static_configs": [{"targets": [target], "labels": {"job": name, "metrics_path": path}}],
        })
    };
    let mut jobs = vec![
        job("apiserver", &server, "/metrics"),
        job("kubelet", &node, "/metrics"),
        job("kubelet", &node, "/metrics/cadvisor"),
    ];
    let values: Value = trireme_yaml::from_str(VALUES)?;
    for extra in values["prometheus"]["prometheusSpec"]["additionalScrapeConfigs"]
        .as_array()
        .context("no jobs")?
    {
        let target = if extra["kubernetes_sd_configs"][0]["role"] == "node" {
            &node
        } else {
            &server
        };
        let mut one = job(
            extra["job_name"].as_str().context("no job name")?,
            target,
            "/metrics",
        );
        one["metric_relabel_configs"] = extra["metric_relabel_configs"].clone();
        jobs.push(one);
    }
    Ok(jobs)
}

/// Returns the rule groups, changed so that alerts fire at once.
fn rule_groups() -> Result<Vec<Value>> {
    let Some(path) = std::env::var_os("TRIREME_STACK_MANIFESTS") else {
        trireme_testing::skip(
            "the chart's own rules and dashboards: TRIREME_STACK_MANIFESTS is not set",
        );
        return Ok(vec![
            json!({"name": "own", "rules": ALERTS.map(|(alert, expr)| json!({"alert": alert, "expr": expr}))}),
        ]);
    };

    let mut groups = Vec::new();
    for text in fs::read_to_string(path)?
        .split("\n---\n")
        .filter(|it| it.contains("\nkind: PrometheusRule"))
    {
        groups.extend(
            trireme_yaml::from_str::<Value>(text)?["spec"]["groups"]
                .as_array()
                .cloned()
                .unwrap_or_default(),
        );
    }

    groups
        .iter_mut()
        .for_each(|it| it["interval"] = "2s".into());
    let rules = groups
        .iter_mut()
        .filter_map(|it| it["rules"].as_array_mut())
        .flatten();
    rules
        .filter_map(|it| it.get_mut("for"))
        .for_each(|delay| *delay = "0s".into());
    Ok(groups)
}

fn get(path: &str) -> Result<String> {
    Ok(http::get(
        LISTEN.parse()?,
        "localhost",
        &format!("/api/v1/{path}"),
        &[],
    )?
    .body)
}

pub fn evaluate(query: &str) -> Result<String> {
    let encoded: String = query.bytes().map(|it| format!("%{it:02X}")).collect();
    get(&format!("query?query={encoded}"))
}

fn expect_positive(query: &str) -> Result<()> {
    let response = evaluate(&format!("({query}) > 0"))?;
    ensure!(response.contains("\"value\""), "{response}");
    Ok(())
}

pub fn check(fixture: &Fixture, cluster: &Cluster) -> Result<()> {
    let volume = LoopDevice::attach()?;
    fixture
        .kubectl
        .apply(&OBJECTS.replace("VOLUME", &volume.0))?;
    let mut pod = fixture.writer("filler");
    pod["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"] = "small".into();
    pod["spec"]["containers"][0]["command"][2] =
        "cat /dev/zero > /data/full; while true; do true; done".into();
    fixture.kubectl.apply(&pod.to_string())?;

    let directory = cluster.scratch().join("prometheus");
    fs::create_dir(&directory)?;
    let intervals = json!({"scrape_interval": "2s", "evaluation_interval": "2s"});
    let config = json!({"global": intervals, "rule_files": ["rules.yml"], "scrape_configs": jobs(fixture, cluster)?});
    fs::write(directory.join("config.yml"), config.to_string())?;
    fs::write(
        directory.join("rules.yml"),
        json!({"groups": rule_groups()?}).to_string(),
    )?;
    let process = Command::new("prometheus")
        .args([
            "--config.file=config.yml",
            "--storage.tsdb.path=data",
            "--web.listen-address",
            LISTEN,
        ])
        .current_dir(&directory)
        .stderr(File::create(directory.join("log"))?)
        .spawn();
    let _process = ChildGuard(
        process.context("failed to start prometheus (run scripts/peers.sh to download it)")?,
    );

    for query in QUERIES.lines() {
        eventually(query, TIMEOUT, || expect_positive(query))
            .with_context(|| fs::read_to_string(directory.join("log")).unwrap_or_default())?;
    }
    let fires = |alert: &str| {
        expect_positive(&format!(
            "ALERTS{{alertname='{alert}',alertstate='firing'}}"
        ))
    };
    ensure!(
        fires(ALERTS[2].0).is_err(),
        "the API alert fires without errors"
    );
    for (alert, _) in ALERTS {
        eventually(alert, TIMEOUT, || {
            fixture.kubectl.fails(&["create", "quota", "rejected"])?;
            fires(alert)
        })?;
    }
    let rules = get("rules")?;
    ensure!(!rules.contains(r#""health":"err""#), "{rules}");
    crate::add_ons::dashboards::check()?;
    fixture.run("delete pod/filler validatingwebhookconfiguration/broken")?;

    // The node formats the device only once.
    pod["spec"]["containers"][0]["command"][2] = "exec sleep 1000".into();
    fixture.kubectl.apply(&pod.to_string())?;
    fixture.wait_in("filler", "ls /data", "full")?;
    fixture.run("delete pod filler").map(drop)
}
