//! Runs every case against both proxies and prints what differed.
//!
//! `TRIREME_ORACLE=envoy` runs stock Envoy alone and checks what each case expects by itself;
//! `TRIREME_ORACLE_CASES=text` keeps the cases whose names hold the text.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use envoy_parity::case::{self, Case, Observation, Stand};
use envoy_parity::differences;
use envoy_parity::place::Place;
use envoy_parity::proxy::{self, Proxy};
use envoy_parity::shape::Resources;
use envoy_parity::upstream::Upstreams;
use tokio::sync::Semaphore;

/// Cases under way at once: enough to hide their waiting, few enough that times stay true on two cores.
const AT_ONCE: usize = 12;
/// Of one case, whatever it waits for.
const CASE_LIMIT: Duration = Duration::from_secs(90);
/// Fewer would not be the oracle.
const LEAST_CASES: usize = 120;
/// Of those that judge tokens and access.
const LEAST_VERDICTS: usize = 150;

struct Outcome {
    group: &'static str,
    name: String,
    result: Result<()>,
    took: Duration,
}

/// The report's column.
const WRONG: usize = 2;

impl Outcome {
    /// The report's column, and a word.
    fn verdict(&self) -> (usize, &'static str) {
        match (&self.result, differences::find(self.group, &self.name)) {
            (Ok(()), None) => (0, "same"),
            (Ok(()), Some(_)) => (WRONG, "SAME, though listed as different"),
            (Err(_), Some(_)) => (1, "different on purpose"),
            (Err(_), None) => (WRONG, "DIFFERENT"),
        }
    }

    fn print(&self) {
        let name = full_name(self.group, &self.name);
        println!(
            "{name:<60} {:>6.1} s  {}",
            self.took.as_secs_f64(),
            self.verdict().1
        );
        if let Err(error) = &self.result {
            println!("      {error:#}");
        }
        if let Some(difference) = differences::find(self.group, &self.name) {
            println!("      listed: {}", difference.reason);
        }
    }
}

#[test]
fn our_proxy_does_what_envoy_does() -> Result<()> {
    let begin = Instant::now();
    let alone = std::env::var("TRIREME_ORACLE").is_ok_and(|which| which == "envoy");
    let wanted = std::env::var("TRIREME_ORACLE_CASES").unwrap_or_default();
    let mut cases = envoy_parity::cases::all();
    ensure!(cases.len() >= LEAST_CASES, "only {} cases", cases.len());
    let verdicts = cases
        .iter()
        .filter(|case| ["tokens", "access"].contains(&case.group));
    let verdicts = verdicts.count();
    ensure!(verdicts >= LEAST_VERDICTS, "only {verdicts} verdicts");
    cases.retain(|case| full_name(case.group, &case.name).contains(&wanted));
    let sides: &[&'static str] = if alone {
        &["envoy"]
    } else {
        &["envoy", "trireme"]
    };
    let (doubted, mut outcomes): (Vec<_>, Vec<_>) = round(cases, sides)?
        .into_iter()
        .partition(|outcome| outcome.verdict().0 == WRONG);
    // What times and chance decide can go astray beside so many others, on a busy machine. What is wrong is so again.
    if !doubted.is_empty() {
        println!("\nonce more, with new proxies and nothing beside:");
        let mut cases = envoy_parity::cases::all();
        cases.retain(|case| {
            let same = |one: &&Outcome| (one.group, &one.name) == (case.group, &case.name);
            doubted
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

/// Runs cases against newly started proxies; nothing of them is left after it.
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
    let mut stands: Vec<Vec<Stand>> = Vec::new();
    let mut upstreams = Vec::new();
    for (number, case) in cases.iter().enumerate() {
        let place = place_of(case, number, "envoy", scratch.path());
        upstreams.push(Upstreams::start(&place.hosts).await?);
    }
    for side in sides {
        let places: Vec<Place> = cases
            .iter()
            .enumerate()
            .map(|(number, case)| place_of(case, number, side, scratch.path()))
            .collect();
        let mut all = Resources::default();
        for (case, place) in cases.iter().zip(&places) {
            let own = (case.configuration)(place);
            all.listeners.extend(own.listeners);
            all.clusters.extend(own.clusters);
            all.routes.extend(own.routes);
            all.endpoints.extend(own.endpoints);
            all.secrets.extend(own.secrets);
        }
        let proxy = Arc::new(Proxy::start(side, &all, scratch.path()).await?);
        let listeners: Vec<_> = places.iter().map(|place| place.listener).collect();
        proxies.insert(*side, (proxy.clone(), listeners));
        let of_side = places.into_iter().zip(&upstreams);
        stands.push(
            of_side
                .map(|(place, upstreams)| Stand {
                    place,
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
    let slots = Arc::new(Semaphore::new(AT_ONCE));
    let mut running = Vec::new();
    for (number, case) in cases.into_iter().enumerate() {
        let stands: Vec<Stand> = stands.iter().map(|side| side[number].clone()).collect();
        let slots = slots.clone();
        running.push(tokio::spawn(async move {
            let _slot = slots.acquire_owned().await;
            let begin = Instant::now();
            let result = run(&case, stands).await;
            Outcome {
                group: case.group,
                name: case.name,
                result,
                took: begin.elapsed(),
            }
        }));
    }
    let mut outcomes = Vec::new();
    for one in running {
        outcomes.push(one.await?);
    }
    Ok(outcomes)
}

fn place_of(case: &Case, number: usize, side: &'static str, scratch: &std::path::Path) -> Place {
    let log = proxy::access_log(side, scratch);
    let name = format!("case{number:03}");
    Place::new(&name, number, case.hosts, side, log.display().to_string())
}

/// Both sides one after the other, so that neither takes the other's time.
async fn run(case: &Case, stands: Vec<Stand>) -> Result<()> {
    let mut observed: Vec<Observation> = Vec::new();
    for stand in stands {
        let side = stand.place.side;
        let script = tokio::time::timeout(CASE_LIMIT, (case.script)(stand));
        let observation = script
            .await
            .with_context(|| format!("{side}: not within {} s", CASE_LIMIT.as_secs()))?
            .with_context(|| side.to_owned())?;
        observed.push(observation);
    }
    case::expect(case, &observed[0]).context("envoy itself")?;
    match observed.as_slice() {
        [envoy, own] => case::compare(case, envoy, own),
        _ => Ok(()),
    }
}

fn report(outcomes: &[Outcome], took: Duration) -> Result<()> {
    let mut groups: BTreeMap<&str, [usize; 3]> = BTreeMap::new();
    let mut failures = Vec::new();
    for outcome in outcomes {
        let (column, _) = outcome.verdict();
        groups.entry(outcome.group).or_default()[column] += 1;
        outcome.print();
        if column == WRONG {
            failures.push(full_name(outcome.group, &outcome.name));
        }
    }
    println!(
        "\n{:<12} {:>6} {:>12} {:>8}",
        "group", "same", "on purpose", "wrong"
    );
    for (group, [same, deliberate, wrong]) in &groups {
        println!("{group:<12} {same:>6} {deliberate:>12} {wrong:>8}");
    }
    println!(
        "{} cases in {:.0} s, {} wrong",
        outcomes.len(),
        took.as_secs_f64(),
        failures.len()
    );
    ensure!(failures.is_empty(), "wrong: {}", failures.join(", "));
    Ok(())
}
