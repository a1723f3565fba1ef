//! `trireme mesh tap`: streams requests, one line each.

use std::io::Write as _;
use std::num::NonZeroU64;

use anyhow::{Result, ensure};
use clap::Args;
use trireme_dashboard::Tapped;
use trireme_model::kinds;
use trireme_proto_telemetry::report::{Call, REPORT_INTERVAL};

use super::observed::{self, Observer, Scope, Target, duration};
use crate::output::Format;

#[derive(Args, Debug)]
pub struct Options {
    /// Workload or pod to tap, such as deploy/web or pod/web-0 [default: the entire namespace]
    #[arg(value_parser = observed::target)]
    target: Option<Target>,
    #[command(flatten)]
    scope: Scope,
    /// Only show requests whose path starts with this prefix
    #[arg(long)]
    path: Option<String>,
    /// Only show requests with this HTTP method
    #[arg(long)]
    method: Option<String>,
    /// Only show requests that got a 5xx response or no response
    #[arg(long)]
    failed: bool,
    /// Exit after this many requests
    #[arg(long)]
    count: Option<NonZeroU64>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
}

pub async fn run(options: Options) -> Result<()> {
    let path = options.path.unwrap_or_default();
    ensure!(
        path.is_empty() || (path.starts_with('/') && !path.contains('?')),
        "invalid --path {path:?}: it must start with a slash and contain no query string"
    );

    let mut observer = options.scope.observer(options.target.as_ref()).await?;
    let id = rand::random::<u64>().to_string();
    let mut parameters = vec![
        ("id", id.as_str()),
        ("path", path.as_str()),
        ("method", options.method.as_deref().unwrap_or_default()),
        ("failed", if options.failed { "true" } else { "false" }),
    ];
    if let Some(Target { kind, name }) = &options.target {
        parameters.push((
            if *kind == kinds::POD {
                "pod"
            } else {
                "workload"
            },
            name.as_str(),
        ));
    }

    let mut remaining = options.count.map_or(u64::MAX, NonZeroU64::get);
    let mut proxies = None;
    loop {
        let tapped: Tapped = observer.query("tap", &parameters).await?;
        if proxies.replace(tapped.proxies) != Some(tapped.proxies) {
            match tapped.proxies {
                0 => eprintln!(
                    "trireme: waiting for a proxy to tap; a pod has a proxy only if its namespace has the label \
                     istio-injection=enabled or istio.io/dataplane-mode=ambient"
                ),
                1 => eprintln!("trireme: tapping 1 proxy"),
                more => eprintln!("trireme: tapping {more} proxies"),
            }
        }

        for call in &tapped.calls {
            let line = match options.output {
                Format::Text => line(&observer, call),
                Format::Json => serde_json::to_string(call)?,
            };
            remaining -= 1;
            if writeln!(std::io::stdout(), "{line}").is_err() || remaining == 0 {
                return Ok(());
            }
        }

        if tapped.skipped > 0 {
            eprintln!(
                "trireme: skipped up to {} more requests; filter with --path or --failed",
                tapped.skipped
            );
        }
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

fn line(observer: &Observer, call: &Call) -> String {
    let Call {
        way,
        method,
        authority,
        path,
        outcome,
        ..
    } = call;
    let start_time =
        jiff::Timestamp::from_microsecond(call.start_unix_us as i64).unwrap_or_default();
    let start_time = start_time.to_zoned(jiff::tz::TimeZone::system());
    let [from, to] = [&way.source, &way.destination].map(|party| {
        match party.name.is_empty() && !call.address.is_empty() {
            true => call.address.clone(),
            false => observer.name(party),
        }
    });

    let mut line = format!(
        "{} {} {from} -> {to}  {method} {authority}{path}  {outcome}  {}",
        start_time.strftime("%T%.3f"),
        if way.inbound { "in " } else { "out" },
        duration(call.duration_us as f64 / 1e3),
    );
    let remarks = [
        way.mutual.then(|| "mtls".to_owned()),
        (call.attempts > 1).then(|| format!("attempts={}", call.attempts)),
        (call.details != "via_upstream").then(|| call.details.clone()),
        (!call.trace.is_empty()).then(|| format!("trace={}", call.trace)),
    ];
    for remark in remarks.into_iter().flatten() {
        line = line + "  " + &remark;
    }
    line
}
