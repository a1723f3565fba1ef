//! Evaluates the queries of kube-prometheus-stack's Grafana dashboards, with every dashboard variable set to "All".

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use regex::Regex;
use serde_json::Value;

use crate::add_ons::prometheus::evaluate;

/// The dashboards that need neither kube-state-metrics nor the node exporter. Most of their queries must return data.
const OWN_METRICS: [&str; 7] = [
    "apiserver",
    "controller-manager",
    "etcd",
    "kubelet",
    "persistentvolumesusage",
    "proxy",
    "scheduler",
];

fn collect_queries<'a>(value: &'a Value, queries: &mut BTreeSet<&'a str>) {
    queries.extend(value["expr"].as_str().filter(|it| !it.is_empty()));
    let fields = value.as_object().into_iter().flat_map(|it| it.values());
    for inner in fields.chain(value.as_array().into_iter().flatten()) {
        collect_queries(inner, queries);
    }
}

pub fn check() -> Result<()> {
    // The caller reports the skip.
    let Some(path) = std::env::var_os("TRIREME_STACK_MANIFESTS") else {
        return Ok(());
    };
    let matcher = Regex::new(r#"=~? ?"\$[^"]*""#)?;
    let interval = Regex::new(r"\[\$[^\]]*\]")?;
    let mut with_data = BTreeSet::new();
    for text in std::fs::read_to_string(path)?
        .split("\n---\n")
        .filter(|it| it.contains("grafana_dashboard:"))
    {
        let config_map: Value = trireme_yaml::from_str(text)?;
        for (file, json) in config_map["data"].as_object().into_iter().flatten() {
            let dashboard = serde_json::from_str(json.as_str().unwrap_or_default())?;
            let mut queries = BTreeSet::new();
            let mut empty = 0;
            collect_queries(&dashboard, &mut queries);
            for query in &queries {
                let response = evaluate(
                    &interval.replace_all(&matcher.replace_all(query, r#"=~".*""#), "[5m]"),
                )?;
                ensure!(
                    response.contains(r#""status":"success""#),
                    "{file}: {query}: {response}"
                );
                if !response.contains(r#""value""#) {
                    println!("{file}: no data: {}", query.replace('\n', " "));
                    empty += 1;
                }
            }
            println!(
                "{file}: {} of {} queries return data",
                queries.len() - empty,
                queries.len()
            );
            with_data.extend((empty * 2 < queries.len()).then(|| file.clone()));
        }
    }

    for name in OWN_METRICS {
        ensure!(
            with_data.contains(&format!("{name}.json")),
            "the dashboard {name} is mostly empty"
        );
    }
    Ok(())
}
