//! `trireme mesh top`: shows request rates, success rates and latencies by route.

use std::io::IsTerminal as _;

use anyhow::{Result, ensure};
use clap::Args;
use serde_json::{Value, json};
use trireme_dashboard::{Row, Traffic};
use trireme_model::kinds;
use trireme_proto_telemetry::report::{FlowKey, REPORT_INTERVAL};

use super::observed::{self, Observer, Scope, Target, duration};
use crate::output::{Format, table};

const HEADINGS: [&str; 9] = [
    "FROM", "SERVICE", "ROUTE", "TO", "RATE", "SUCCESS", "P50", "P95", "P99",
];
const QUANTILES: [f64; 3] = [0.5, 0.95, 0.99];
/// Number of seconds for which `trireme mesh top` measures traffic when it prints a single table instead of a live
/// view.
const MEASUREMENT_SECONDS: u64 = 3;
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

#[derive(Args, Debug)]
pub struct Options {
    /// Only show traffic from or to this workload, such as deploy/web
    #[arg(value_parser = observed::target)]
    target: Option<Target>,
    #[command(flatten)]
    scope: Scope,
    /// Print one table and exit; this is the default if the output is not a terminal
    #[arg(long)]
    once: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
}

pub async fn run(options: Options) -> Result<()> {
    let target = options.target.as_ref();
    ensure!(
        target.is_none_or(|target| target.kind != kinds::POD),
        "metrics are aggregated by workload, such as deploy/web; use `trireme mesh tap` for a single pod's requests"
    );

    let mut observer = options.scope.observer(target).await?;
    let is_live =
        !options.once && options.output == Format::Text && std::io::stdout().is_terminal();
    loop {
        let mut traffic: Traffic = observer.query("traffic", &[]).await?;
        if let Some(target) = target {
            let involves_target = |way: &FlowKey| {
                let mut ends = [&way.source, &way.destination].into_iter();
                ends.any(|end| end.name == target.name && end.namespace == observer.namespace)
            };
            traffic.rows.retain(|row| involves_target(&row.way));
            traffic.ejected.retain(|host| involves_target(&host.way));
        }
        traffic
            .rows
            .sort_by(|one, other| other.rate.total_cmp(&one.rate));
        if is_live {
            print!("{CLEAR_SCREEN}{}", text(&observer, &traffic));
        } else if traffic.seconds >= MEASUREMENT_SECONDS {
            match options.output {
                Format::Text => print!("{}", text(&observer, &traffic)),
                Format::Json => println!("{:#}", document(&traffic)),
            }
            return Ok(());
        }
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

fn success(row: &Row) -> f64 {
    1.0 - row.counts.failed as f64 / row.counts.total.max(1) as f64
}

fn cells(observer: &Observer, row: &Row) -> Vec<String> {
    let way = &row.way;
    let route = match (way.route.as_str(), way.subset.as_str()) {
        _ if way.tcp => "(tcp)".to_owned(),
        ("", _) => "-".to_owned(),
        (route, "") => route.to_owned(),
        (route, subset) => format!("{route} ({subset})"),
    };
    let mut cells = vec![
        observer.name(&way.source),
        way.service
            .split(".svc.")
            .next()
            .unwrap_or_default()
            .to_owned(),
        route,
        observer.name(&way.destination),
        format!("{:.1}/s", row.rate),
        // Round the success rate down, so that 100 % is shown only if no request failed.
        format!("{:.1}%", (success(row) * 1e3).floor() / 10.0),
    ];
    cells.extend(QUANTILES.map(|quantile| {
        row.counts
            .quantile_ms(quantile)
            .map_or("-".to_owned(), duration)
    }));
    cells
}

fn text(observer: &Observer, traffic: &Traffic) -> String {
    let rows: Vec<_> = traffic
        .rows
        .iter()
        .map(|row| cells(observer, row))
        .collect();
    let mut text = match traffic.seconds {
        0 => "Measuring\n".to_owned(),
        seconds if rows.is_empty() => {
            format!("No requests passed through a proxy in the last {seconds} s\n")
        }
        seconds => format!("{}\nIn the last {seconds} s\n", table(&HEADINGS, &rows)),
    };
    for host in &traffic.ejected {
        let source = observer.name(&host.way.source);
        let destination = observer.name(&host.way.destination);
        text += &format!(
            "outlier detection in {source} has ejected endpoint {} of {destination}\n",
            host.address
        );
    }
    if traffic.full {
        text +=
            "Results are truncated because there are too many routes; select a single namespace\n";
    }
    text
}

/// Returns the JSON output. Scripts rely on its field names.
fn document(traffic: &Traffic) -> Value {
    let routes = traffic.rows.iter().map(|row| {
        let mut route = json!(row.way);
        route["rate"] = row.rate.into();
        route["success"] = success(row).into();
        route["outcomes"] = json!(row.counts.outcomes);
        for quantile in QUANTILES {
            route[format!("p{:.0}_ms", quantile * 100.0)] = row.counts.quantile_ms(quantile).into();
        }
        route
    });
    let routes: Value = routes.collect();
    json!({"seconds": traffic.seconds, "routes": routes, "ejected": traffic.ejected, "full": traffic.full})
}
