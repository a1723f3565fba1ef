//! Output of the proxy benchmark: medians and ratios relative to Envoy.

use serde_json::{Value, json};

use super::Row;
use super::load::Measurement;
use super::peer::System;

const MIB: f64 = 1024.0 * 1024.0;

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => f64::NAN,
        count if count % 2 == 1 => values[count / 2],
        count => f64::midpoint(values[count / 2 - 1], values[count / 2]),
    }
}

fn median_of(measured: &[Measurement], value: fn(&Measurement) -> f64) -> f64 {
    median(measured.iter().map(value).collect())
}

/// Divides a proxy's result by Envoy's result for each benchmark round, and returns the median of these ratios.
fn ratio(
    ours: &[Measurement],
    envoy_results: Option<&[Measurement]>,
    value: fn(&Measurement) -> f64,
) -> Option<f64> {
    let ratios: Vec<f64> = ours
        .iter()
        .zip(envoy_results?)
        .map(|(ours, envoy_results)| value(ours) / value(envoy_results))
        .filter(|ratio| !ratio.is_nan())
        .collect();
    (!ratios.is_empty()).then(|| median(ratios))
}

#[allow(clippy::cast_precision_loss)]
fn mib(bytes: u64) -> f64 {
    bytes as f64 / MIB
}

pub fn print(rows: &[Row], as_json: bool) {
    let envoy = rows.iter().find(|row| row.system == System::Envoy);
    if as_json {
        println!("{:#}", values(rows, envoy));
        return;
    }

    println!(
        "protocol   system      req/s   p50 us   p99 us  CPU us/req   CPU vs. Envoy   p99 vs. Envoy"
    );
    let protocols = rows.first().map_or(0, |row| row.rounds.len());
    for index in 0..protocols {
        for row in rows {
            let (protocol, measured) = &row.rounds[index];
            if measured.is_empty() {
                continue;
            }
            let envoy_results = envoy.map(|envoy| envoy.rounds[index].1.as_slice());
            let show = |ratio: Option<f64>| {
                ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}"))
            };
            println!(
                "{:<10} {:<8} {:>8.0} {:>8.0} {:>8.0} {:>11.1} {:>15} {:>15}",
                protocol.to_string(),
                row.system.to_string(),
                median_of(measured, |one| one.requests_per_second),
                median_of(measured, |one| one.p50_us),
                median_of(measured, |one| one.p99_us),
                median_of(measured, |one| one.cpu_us),
                show(ratio(measured, envoy_results, |one| one.cpu_us)),
                show(ratio(measured, envoy_results, |one| one.p99_us)),
            );
        }
    }

    println!();
    println!("system    idle MiB  1,000 connections MiB  added latency at 1,000/s us (median)");
    for row in rows {
        println!(
            "{:<8} {:>9.1} {:>22.1} {:>37.0}",
            row.system.to_string(),
            mib(row.idle_bytes),
            mib(row.with_connections_bytes),
            median(row.added_us.clone()),
        );
    }
}

fn values(rows: &[Row], envoy: Option<&Row>) -> Value {
    let list: Vec<Value> = rows
        .iter()
        .map(|row| {
            let protocols: Vec<Value> = row
                .rounds
                .iter()
                .enumerate()
                .filter(|(_, (_, measured))| !measured.is_empty())
                .map(|(index, (protocol, measured))| {
                    let envoy_results = envoy.map(|envoy| envoy.rounds[index].1.as_slice());
                    json!({
                        "protocol": protocol.to_string(),
                        "requests_per_second": median_of(measured, |one| one.requests_per_second),
                        "p50_us": median_of(measured, |one| one.p50_us),
                        "p99_us": median_of(measured, |one| one.p99_us),
                        "cpu_us_per_request": median_of(measured, |one| one.cpu_us),
                        "cpu_to_envoy": ratio(measured, envoy_results, |one| one.cpu_us),
                        "p99_to_envoy": ratio(measured, envoy_results, |one| one.p99_us),
                    })
                })
                .collect();
            json!({
                "system": row.system.to_string(),
                "protocols": protocols,
                "idle_mib": mib(row.idle_bytes),
                "held_mib": mib(row.with_connections_bytes),
                "added_latency_us": median(row.added_us.clone()),
            })
        })
        .collect();
    json!({"systems": list})
}
