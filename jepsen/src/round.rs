//! A test round: runs all workloads, injects and heals one fault, and checks each workload's history.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::eventually;
use http::Method;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::api::{Client, Server};
use crate::claims::Situation;
use crate::cluster::Machines;
use crate::fault::{DEFAULT_DURATION, Fault, combination};
use crate::history::{Event, Recorder, Type};
use crate::invariants::{self, Baseline, Monitor};
use crate::workload::{self, Verdict, Worker, Workload};
use crate::{claims, intact};

/// `WARMUP` is how long the workloads run before the fault is injected. `COOLDOWN` is how long they keep running after
/// the fault is healed.
const WARMUP: Duration = Duration::from_secs(3);
const COOLDOWN: Duration = Duration::from_secs(4);
/// Duration of a round without fault injection.
pub const NO_FAULT_DURATION: Duration = Duration::from_secs(15);
/// Longest allowed gap between successful writes during a fault that leaves a quorum intact. The limit is long enough
/// for several elections on a loaded host.
const MAX_WRITE_GAP: Duration = Duration::from_secs(5);
/// Time within which every server must respond after a fault is healed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Three times the delay after which the test cluster finalizes an upgrade.
const FINALIZE_TIMEOUT: Duration = Duration::from_secs(90);
/// Time for `trireme status`, and for `trireme check`, which waits 10 s for a machine that does not respond. A short
/// fault is not prolonged for the latter.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(18);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The name of the check that the cluster responds to a machine event as the manual describes.
const EVENT_CHECK: &str = "event";
/// Marks the time in a history from which the check of the claims pauses servers in addition to the fault.
const CLAIMS_EVENT: &str = "claims";

/// Flag set by Ctrl-C. The current round then ends early and cleans up.
#[derive(Clone, Default)]
pub struct Interrupted(Arc<AtomicBool>);

impl Interrupted {
    pub fn set(&self) {
        self.0.store(true, Ordering::SeqCst);
    }

    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    /// Sleeps for `length`, or until interrupted.
    pub fn sleep(&self, length: Duration) {
        let end = Instant::now() + length;
        while !self.is_set() && Instant::now() < end {
            std::thread::sleep(POLL_INTERVAL.min(end.saturating_duration_since(Instant::now())));
        }
    }
}

/// The history of one workload and the checker's verdict on it.
pub struct WorkloadResult {
    pub workload: &'static str,
    pub verdict: Verdict,
    pub events: Vec<Event>,
}

impl WorkloadResult {
    fn is_valid(&self) -> bool {
        matches!(self.verdict, Verdict::Valid(_))
    }
}

pub struct Round {
    pub fault: &'static str,
    /// Describes the machines that this round's fault was injected into.
    pub what: String,
    pub tried: Vec<WorkloadResult>,
}

impl Round {
    /// Returns true if the cluster had its full redundancy again at the end of the round. If it did not, inject no more
    /// faults, because they could destroy the last intact copy of the data.
    pub fn is_cluster_intact(&self) -> bool {
        let mut checks = self
            .tried
            .iter()
            .filter(|check| [intact::NAME, EVENT_CHECK].contains(&check.workload));
        checks.all(WorkloadResult::is_valid)
    }
}

/// Runs workloads against `servers` until the callback `meanwhile` returns.
///
/// `meanwhile` is where the caller injects faults. Its argument is a function that records a fault event in every
/// workload's history. `meanwhile` returns a description of the faults that it injected.
///
/// # Errors
/// Fails if a workload cannot be prepared or `meanwhile` fails.
pub fn run(
    runtime: &Runtime,
    servers: &[Server],
    workloads: Vec<Arc<dyn Workload>>,
    seed: u64,
    is_local: bool,
    meanwhile: impl FnOnce(&dyn Fn(&str, &str)) -> Result<String>,
) -> Result<(String, Vec<WorkloadResult>)> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let servers = Arc::new(servers.to_vec());
    let first = servers.first().context("no servers")?;
    let ended = CancellationToken::new();
    let mut prepared = Vec::new();
    for workload in workloads {
        // The name does not depend on the seed, because an earlier round with that seed may still be deleting its
        // namespaces.
        let namespace = format!("jepsen-{}-{:08x}", workload.name(), rand::random::<u32>());
        let preparing = async {
            let mut client = Client::new(first.clone());
            workload::prepare(workload.as_ref(), &mut client, &namespace).await
        };
        runtime
            .block_on(preparing)
            .with_context(|| format!("failed to prepare workload {}", workload.name()))?;
        prepared.push((workload, namespace));
    }
    let worker = |number: usize, namespace: &str, recorder: &Recorder, seed: u64| {
        let server = &servers[number % servers.len()];
        Worker {
            number,
            client: Client::new(server.clone()),
            process: recorder.process(&server.name),
            random: ChaCha8Rng::seed_from_u64(seed),
            servers: servers.clone(),
            namespace: namespace.to_owned(),
            ended: ended.clone(),
            is_local,
        }
    };
    // Start the clients only after every workload is prepared, so that the recorded histories all begin at the same
    // time.
    let mut running = Vec::new();
    for (workload, namespace) in prepared {
        let recorder = Recorder::default();
        let mut clients = JoinSet::new();
        for number in 0..workload.clients() {
            let worker = worker(number, &namespace, &recorder, random.random());
            let workload = workload.clone();
            clients.spawn_on(async move { workload.work(worker).await }, runtime.handle());
        }
        running.push((workload, namespace, recorder, clients));
    }
    let recorders: Vec<Recorder> = running
        .iter()
        .map(|(_, _, recorder, _)| recorder.clone())
        .collect();
    let record = |f: &str, value: &str| {
        for recorder in &recorders {
            recorder.fault(f, value);
        }
    };
    let outcome = meanwhile(&record);
    ended.cancel();

    let mut tried = Vec::new();
    for (workload, namespace, recorder, mut clients) in running {
        let last = worker(0, &namespace, &recorder, random.random());
        let working = workload.clone();
        let panicked = runtime.block_on(async {
            let mut panicked = false;
            while let Some(client) = clients.join_next().await {
                panicked |= client.is_err();
            }
            working.finish(last).await;
            // Delete the workload's namespace on a best-effort basis.
            let path = format!("/api/v1/namespaces/{namespace}");
            let mut client = Client::new(servers[0].clone());
            let _ = client
                .send(Method::DELETE, &path, "application/json", None)
                .await;
            panicked
        });
        let events = recorder.events();
        tried.push(WorkloadResult {
            workload: workload.name(),
            verdict: if panicked {
                Verdict::Unknown("a workload client panicked".into())
            } else {
                workload.judge(&events)
            },
            events,
        });
    }
    Ok((outcome?, tried))
}

/// Runs workloads on a local cluster while injecting `fault`. Returns `None` if the fault is unsupported on this host.
///
/// # Errors
/// Fails if the fault cannot be injected or healed. The cluster is then unusable.
pub fn with_fault(
    runtime: &Runtime,
    machines: &Machines,
    fault: &Fault,
    workloads: Vec<Arc<dyn Workload>>,
    seed: u64,
    interrupted: &Interrupted,
) -> Result<Option<Round>> {
    with_faults(runtime, machines, &[fault], workloads, seed, interrupted)
}

/// Like [`with_fault`], but injects a [combination] of faults. Returns `None` if the cluster has too few servers to
/// tolerate them.
///
/// # Errors
/// Fails if the faults cannot be combined, injected or healed.
pub fn with_faults(
    runtime: &Runtime,
    machines: &Machines,
    faults: &[&Fault],
    mut workloads: Vec<Arc<dyn Workload>>,
    seed: u64,
    interrupted: &Interrupted,
) -> Result<Option<Round>> {
    combination::validate(faults)?;
    let name = combination::name(faults);
    let servers = machines.targets()?;
    let serves_etcd = || {
        servers
            .iter()
            .all(|server| runtime.block_on(workload::etcd::is_served(server)))
    };
    let needs_etcd = |workload: &Arc<dyn Workload>| workload.name().starts_with("etcd-");
    let skips_etcd = machines.older.is_some() && workloads.iter().any(needs_etcd) && !serves_etcd();
    if skips_etcd {
        println!("{name}: skipped the etcd workloads: they need a finalized upgrade");
        workloads.retain(|workload| !needs_etcd(workload));
    }

    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut was_injected = true;
    let mut keeps_quorum = faults.iter().all(|fault| fault.is_survived);
    let mut checks = Vec::new();
    let repairs = intact::repair_counts(machines);
    let baselines = machines
        .servers
        .iter()
        .map(|server| Baseline::of(machines, server));
    let mut baselines = baselines.collect::<Result<Vec<_>>>()?;
    let (what, mut tried) = run(runtime, &servers, workloads, seed, true, |record| {
        interrupted.sleep(WARMUP);
        record("begin", name);
        let Some(mut active_fault) = combination::inject(machines, faults, &mut random)? else {
            was_injected = false;
            return Ok(String::new());
        };
        let what = active_fault.what.clone();
        record(name, &what);

        let mut monitor = None;
        let mut repairable = Vec::new();
        if let Some(impact) = active_fault.impact.take() {
            keeps_quorum &= 2 * impact.victims.len() < machines.servers.len();
            if impact.allows_repair {
                repairable.clone_from(&impact.victims);
            }
            baselines.extend(impact.baselines);
            let separate = impact.separate_cluster.as_ref();
            monitor = Some(Monitor::start(
                machines,
                baselines,
                impact.victims,
                separate,
            )?);
        }
        let lasts = faults
            .iter()
            .map(|fault| fault.lasts)
            .max()
            .unwrap_or_default();
        interrupted.sleep(lasts);
        if let Some((name, check)) = active_fault.check.take() {
            checks.push(without_history(name, check()));
        }

        let damage = std::mem::take(&mut active_fault.damage);
        let situation = match name {
            "none" => Situation::NoFault,
            _ if monitor.is_none() && damage.is_empty() => Situation::Fault,
            _ => Situation::IsolatedFault,
        };
        let timeout = match lasts < DEFAULT_DURATION {
            true => STATUS_TIMEOUT,
            false => CHECK_TIMEOUT,
        };
        if situation != Situation::IsolatedFault {
            record(CLAIMS_EVENT, name);
        }
        let verdict = claims::check(runtime, machines, &servers, situation, timeout);
        checks.push(without_history(claims::NAME, verdict));

        if let Err(error) = active_fault.heal(machines) {
            // Healing a machine event depends on the cluster's response, so its failure is a finding.
            let Some(monitor) = monitor else {
                return Err(error);
            };
            record("heal", name);
            let verdict = Verdict::Invalid(format!("{error:#}"));
            checks.push(without_history(EVENT_CHECK, verdict));
            checks.extend(check_invariants(monitor, machines));
            return Ok(what);
        }
        let wait_until_intact = |timeout| {
            intact::wait(machines, &damage, &repairable, &repairs, timeout, || {
                interrupted.is_set()
            })
        };
        // A fault that damages files lasts until the cluster has repaired them, so the repair counts towards the
        // `available` check.
        let repaired = (!damage.is_empty()).then(|| wait_until_intact(intact::TIMEOUT));
        record("heal", name);

        let recovery = check_recovery(runtime, &servers);
        let redundancy = repaired.unwrap_or_else(|| match recovery {
            Verdict::Valid(_) => wait_until_intact(intact::TIMEOUT),
            _ => wait_until_intact(Duration::ZERO),
        });
        checks.push(without_history("recovers", recovery));
        checks.push(without_history(intact::NAME, redundancy));
        interrupted.sleep(COOLDOWN);

        if let Some(monitor) = monitor {
            let verdict = Verdict::Valid(format!("{what}: handled as the manual describes"));
            checks.push(without_history(EVENT_CHECK, verdict));
            checks.extend(check_invariants(monitor, machines));
            if checks.iter().all(WorkloadResult::is_valid) {
                invariants::delete_set_aside_stores(machines)?;
            }
        }
        Ok(what)
    })?;
    if !was_injected {
        return Ok(None);
    }

    if skips_etcd && name == "upgrade" {
        // Otherwise the next rounds would skip the etcd workloads too.
        let finalized = eventually("the upgrade is finalized", FINALIZE_TIMEOUT, || {
            ensure!(
                interrupted.is_set() || serves_etcd(),
                "a server does not serve the etcd API"
            );
            Ok(())
        });
        if let Err(error) = finalized {
            checks.push(without_history(
                "finalizes",
                Verdict::Invalid(error.to_string()),
            ));
        }
    }

    let register_result = tried.iter().find(|tried| tried.workload == "register");
    if let Some(register_result) = register_result.filter(|_| keeps_quorum) {
        let verdict = check_availability(&register_result.events);
        tried.push(without_history("available", verdict));
    }

    tried.extend(checks);
    Ok(Some(Round {
        fault: name,
        what,
        tried,
    }))
}

fn check_invariants(monitor: Monitor, machines: &Machines) -> impl Iterator<Item = WorkloadResult> {
    let verdicts = monitor.finish(machines).into_iter();
    verdicts.map(|(name, verdict)| without_history(name, verdict))
}

fn without_history(workload: &'static str, verdict: Verdict) -> WorkloadResult {
    WorkloadResult {
        workload,
        verdict,
        events: Vec::new(),
    }
}

/// Checks that every server serves linearizable reads again.
fn check_recovery(runtime: &Runtime, servers: &[Server]) -> Verdict {
    let begin = Instant::now();
    for server in servers {
        let mut client = Client::new(server.clone());
        loop {
            let response = runtime.block_on(client.get("/api/v1/namespaces/default"));
            if response.as_ref().is_ok_and(|response| response.is_ok()) {
                break;
            }
            if begin.elapsed() > RECOVERY_TIMEOUT {
                let error = response.map_or_else(
                    |error| error.to_string(),
                    |response| response.error_message(),
                );
                let limit = RECOVERY_TIMEOUT.as_secs();
                return Verdict::Invalid(format!(
                    "{} did not recover within {limit} s: {error}",
                    server.name
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Verdict::Valid(format!(
        "all servers responded {:.1} s after the fault was healed",
        begin.elapsed().as_secs_f64()
    ))
}

/// Checks that the cluster stayed available during the fault: the longest gap between successful writes must not exceed
/// `MAX_WRITE_GAP`.
fn check_availability(events: &[Event]) -> Verdict {
    let fault = |f: &str| {
        let found = events
            .iter()
            .find(|event| event.process.is_none() && event.f == f);
        found.map(|event| event.time_ns)
    };
    let Some((begin, heal)) = fault("begin").zip(fault(CLAIMS_EVENT).or(fault("heal"))) else {
        return Verdict::Unknown("the history has no fault events".into());
    };

    let successful_writes = events.iter().filter(|event| {
        let during = (begin..heal).contains(&event.time_ns);
        during && event.kind == Type::Ok && event.f == "write"
    });
    let mut longest = 0;
    let mut last = begin;
    for time in successful_writes.map(|event| event.time_ns).chain([heal]) {
        longest = longest.max(time - last);
        last = time;
    }

    let longest = Duration::from_nanos(longest);
    let text = format!(
        "longest gap between successful writes: {:.2} s",
        longest.as_secs_f64()
    );
    if longest > MAX_WRITE_GAP {
        Verdict::Invalid(format!("{text}, limit {} s", MAX_WRITE_GAP.as_secs()))
    } else {
        Verdict::Valid(text)
    }
}

#[deprecated(since = "0.2.0", note = "renamed to `NO_FAULT_DURATION`")]
pub const ALONE: Duration = NO_FAULT_DURATION;

#[deprecated(since = "0.2.0", note = "renamed to `WorkloadResult`")]
pub type Tried = WorkloadResult;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_gap_is_measured_during_fault() {
        let event = |seconds: u64, process: Option<u64>, f: &str| Event {
            time_ns: seconds * 1_000_000_000,
            process,
            kind: if process.is_some() {
                Type::Ok
            } else {
                Type::Info
            },
            f: f.to_owned(),
            key: String::new(),
            value: serde_json::Value::Null,
            error: String::new(),
            server: String::new(),
        };
        let history = |writes: &[u64]| {
            let mut events = vec![event(10, None, "begin"), event(20, None, "heal")];
            events.extend(writes.iter().map(|at| event(*at, Some(0), "write")));
            events.sort_by_key(|event| event.time_ns);
            events
        };
        let valid =
            |writes: &[u64]| matches!(check_availability(&history(writes)), Verdict::Valid(_));
        assert!(valid(&[1, 13, 17, 40]));
        assert!(!valid(&[9, 11, 21]));
        assert!(!valid(&[]));
    }
}
