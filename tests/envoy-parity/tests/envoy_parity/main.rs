//! Runs every parity test case against Envoy and the Trireme proxy, and prints the differences.
//!
//! Set `TRIREME_ORACLE=envoy` to run the cases only against Envoy. This checks the expectations that each case states,
//! without a comparison. Set `TRIREME_ORACLE_CASES=text` to run only the cases whose names contain `text`.

mod protocol_suites;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use envoy_parity::case::{self, Case, Fixture, Observation};
use envoy_parity::config::Resources;
use envoy_parity::differences;
use envoy_parity::loopback::CaseScope;
use envoy_parity::proxy::{self, Proxy};
use envoy_parity::upstream::Upstreams;
use tokio::sync::Semaphore;

/// Number of parity test cases that run at a time. It is high enough that cases overlap while they wait, and low enough
/// to keep timing measurements accurate on two cores.
const CONCURRENCY: usize = 12;
/// Timeout of one case on one proxy.
const CASE_TIMEOUT: Duration = Duration::from_secs(90);
/// The test fails if there are fewer parity cases than this, so that cases cannot be dropped by accident without
/// notice.
const MIN_CASES: usize = 120;
/// The test fails if there are fewer JWT and RBAC parity cases than this.
const MIN_AUTH_CASES: usize = 150;

struct Outcome {
    group: &'static str,
    name: String,
    result: Result<()>,
    duration: Duration,
}

/// Index of the column in the summary table that counts failed cases. Column 0 counts identical results, and column 1
/// counts known differences.
const FAILED_COLUMN: usize = 2;

impl Outcome {
    /// Classifies the result of one parity test case. Returns the index of the summary table column that counts it, and
    /// the label to print.
    fn verdict(&self) -> (usize, &'static str) {
        match (&self.result, differences::find(self.group, &self.name)) {
            (Ok(()), None) => (0, "same"),
            (Ok(()), Some(_)) => (FAILED_COLUMN, "SAME, but listed as a known difference"),
            (Err(_), Some(_)) => (1, "known difference"),
            (Err(_), None) => (FAILED_COLUMN, "DIFFERENT"),
        }
    }

    fn print(&self) {
        let name = full_name(self.group, &self.name);
        println!(
            "{name:<60} {:>6.1} s  {}",
            self.duration.as_secs_f64(),
            self.verdict().1
        );
        if let Err(error) = &self.result {
            println!("      {error:#}");
        }
        if let Some(difference) = differences::find(self.group, &self.name) {
            println!("      reason: {}", difference.reason);
        }
    }
}

#[test]
fn proxy_matches_envoy() -> Result<()> {
    let begin = Instant::now();
    let envoy_only = std::env::var("TRIREME_ORACLE").is_ok_and(|which| which == "envoy");
    let name_filter = std::env::var("TRIREME_ORACLE_CASES").unwrap_or_default();
    let mut cases = envoy_parity::cases::all();
    ensure!(cases.len() >= MIN_CASES, "only {} cases", cases.len());

    let auth_cases = cases
        .iter()
        .filter(|case| ["tokens", "access"].contains(&case.group));
    let auth_cases = auth_cases.count();
    ensure!(
        auth_cases >= MIN_AUTH_CASES,
        "only {auth_cases} JWT and RBAC cases"
    );
    cases.retain(|case| full_name(case.group, &case.name).contains(&name_filter));

    let sides: &[&'static str] = if envoy_only {
        &["envoy"]
    } else {
        &["envoy", "trireme"]
    };
    let (failed_once, mut outcomes): (Vec<_>, Vec<_>) = round(cases, sides)?
        .into_iter()
        .partition(|outcome| outcome.verdict().0 == FAILED_COLUMN);

    // Run the failed cases a second time, without the other cases. A case that depends on timing or randomness may have
    // failed only because of load, which is now lower. A case that shows a real difference between the proxies fails
    // again.
    if !failed_once.is_empty() {
        println!("\nrerunning the failed cases on their own, with new proxies:");
        for outcome in &failed_once {
            trireme_testing::retry(full_name(outcome.group, &outcome.name));
        }
        let mut cases = envoy_parity::cases::all();
        cases.retain(|case| {
            let same = |one: &&Outcome| (one.group, &one.name) == (case.group, &case.name);
            failed_once
                .iter()
                .find(same)
                .inspect(|one| one.print())
                .is_some()
        });
        outcomes.extend(round(cases, sides)?);
        println!();
    }
    report(&outcomes, begin.elapsed())
}

fn full_name(group: &str, name: &str) -> String {
    format!("{group}/{name}")
}

/// Runs cases against newly started proxies, which are stopped afterwards.
fn round(cases: Vec<Case>, sides: &[&'static str]) -> Result<Vec<Outcome>> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(compare(cases, sides))
}

async fn compare(cases: Vec<Case>, sides: &[&'static str]) -> Result<Vec<Outcome>> {
    let begin = Instant::now();
    let scratch = tempfile::tempdir()?;
    let mut proxies = BTreeMap::new();
    let mut fixtures: Vec<Vec<Fixture>> = Vec::new();
    let mut upstreams = Vec::new();
    for (number, case) in cases.iter().enumerate() {
        let scope = scope_for(case, number, "envoy", scratch.path());
        upstreams.push(Upstreams::start(&scope.hosts).await?);
    }

    for side in sides {
        let places: Vec<CaseScope> = cases
            .iter()
            .enumerate()
            .map(|(number, case)| scope_for(case, number, side, scratch.path()))
            .collect();
        let mut all = Resources::default();
        for (case, scope) in cases.iter().zip(&places) {
            let trireme = (case.configuration)(scope);
            all.listeners.extend(trireme.listeners);
            all.clusters.extend(trireme.clusters);
            all.routes.extend(trireme.routes);
            all.endpoints.extend(trireme.endpoints);
            all.secrets.extend(trireme.secrets);
        }

        let proxy = Arc::new(Proxy::start(side, &all, scratch.path()).await?);
        let listeners: Vec<_> = places.iter().map(|scope| scope.listener).collect();
        proxies.insert(*side, (proxy.clone(), listeners));
        let of_side = places.into_iter().zip(&upstreams);
        fixtures.push(
            of_side
                .map(|(scope, upstreams)| Fixture {
                    scope,
                    upstreams: upstreams.clone(),
                    proxy: proxy.clone(),
                })
                .collect(),
        );
    }

    for (proxy, listeners) in proxies.values() {
        proxy.ready(listeners, scratch.path()).await?;
    }
    println!(
        "{} cases, both proxies ready after {:.1} s",
        cases.len(),
        begin.elapsed().as_secs_f64()
    );

    let slots = Arc::new(Semaphore::new(CONCURRENCY));
    let mut running = Vec::new();
    for (number, case) in cases.into_iter().enumerate() {
        let fixtures: Vec<Fixture> = fixtures.iter().map(|side| side[number].clone()).collect();
        let slots = slots.clone();
        running.push(tokio::spawn(async move {
            let _slot = slots.acquire_owned().await;
            let begin = Instant::now();
            let result = run(&case, fixtures).await;
            Outcome {
                group: case.group,
                name: case.name,
                result,
                duration: begin.elapsed(),
            }
        }));
    }

    let mut outcomes = Vec::new();
    for one in running {
        outcomes.push(one.await?);
    }
    Ok(outcomes)
}

fn scope_for(
    case: &Case,
    number: usize,
    side: &'static str,
    scratch: &std::path::Path,
) -> CaseScope {
    let log = proxy::access_log(side, scratch);
    let name = format!("case{number:03}");
    CaseScope::new(&name, number, case.hosts, side, log.display().to_string())
}

/// Runs a case on the two proxies one after the other, so that the proxies do not affect each other's timings.
async fn run(case: &Case, fixtures: Vec<Fixture>) -> Result<()> {
    let mut observed: Vec<Observation> = Vec::new();
    for fixture in fixtures {
        let side = fixture.scope.side;
        let script = tokio::time::timeout(CASE_TIMEOUT, (case.script)(fixture));
        let observation = script
            .await
            .with_context(|| format!("{side}: timed out after {} s", CASE_TIMEOUT.as_secs()))?
            .with_context(|| side.to_owned())?;
        observed.push(observation);
    }
    case::expect(case, &observed[0]).context("Envoy does not meet the case's own expectations")?;
    match observed.as_slice() {
        [envoy, trireme] => case::compare(case, envoy, trireme),
        _ => Ok(()),
    }
}

fn report(outcomes: &[Outcome], elapsed: Duration) -> Result<()> {
    let mut groups: BTreeMap<&str, [usize; 3]> = BTreeMap::new();
    let mut failures = Vec::new();
    for outcome in outcomes {
        let (column, _) = outcome.verdict();
        groups.entry(outcome.group).or_default()[column] += 1;
        outcome.print();
        if column == FAILED_COLUMN {
            failures.push(full_name(outcome.group, &outcome.name));
        }
    }
    println!(
        "\n{:<12} {:>6} {:>12} {:>8}",
        "group", "same", "known diff", "failed"
    );
    for (group, [same, deliberate, failed]) in &groups {
        println!("{group:<12} {same:>6} {deliberate:>12} {failed:>8}");
    }
    println!(
        "{} cases in {:.0} s, {} failed",
        outcomes.len(),
        elapsed.as_secs_f64(),
        failures.len()
    );
    ensure!(failures.is_empty(), "failed cases: {}", failures.join(", "));
    Ok(())
}
