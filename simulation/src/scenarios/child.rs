//! Simulates seeds in a child process, because a simulation replaces the clocks and the entropy of its process.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use trireme_scenario::{Mode, PlannedFault, Run};

use super::job::{Job, SeedPlan};
use crate::{cluster, process};

/// The CPU time limit of a child is this plus a share for each simulated second. It only stops a run that hangs.
const BASE_CPU_S: u64 = 600;
const CPU_S_PER_SIMULATED_S: u64 = 20;

/// The JSON on a child's standard input. The parent borrows the job, and the child owns it.
#[derive(Serialize, Deserialize)]
struct Request<J> {
    job: J,
    mode: Mode,
    plans: Vec<SeedPlan>,
}

/// A line of JSON on a child's standard output. Each copy of the cluster prints one. An error is the reason why the
/// scenario could not run, for example a workload that did not become ready. A failed expectation is not an error.
type Response = Result<cluster::Recording, String>;

/// Runs `simulation scenario-child`: reads a request from standard input, simulates it, and prints the response.
pub fn main() -> Result<()> {
    let input = std::io::read_to_string(std::io::stdin())?;
    let Request::<Job> {
        mut job,
        mode,
        plans,
    } = serde_json::from_str(&input)?;
    job.scenario.mode = mode;

    // A forked copy has no other thread to return to.
    process::on_simulation_thread(move || {
        let response: Response = cluster::run(job, plans).map_err(|error| format!("{error:#}"));
        println!("{}", serde_json::to_string(&response)?);
        std::process::exit(0)
    })
}

/// Simulates one seed with the given faults in a new process, and waits for the result. That is one run or, if the
/// faults are isolated, the run without faults and then one for each fault that hits a pod.
pub fn simulate(job: &Job, seed: u64, faults: Vec<PlannedFault>) -> Result<Vec<Run>> {
    let mut runs = simulate_batch(job, vec![SeedPlan { seed, faults }])?;
    Ok(runs.remove(&seed).unwrap_or_default())
}

/// Like [`simulate`], for seeds that have the same [start](Job::start_seed). Returns the runs of each seed.
pub fn simulate_batch(job: &Job, plans: Vec<SeedPlan>) -> Result<BTreeMap<u64, Vec<Run>>> {
    let cpu_limit_s = BASE_CPU_S + CPU_S_PER_SIMULATED_S * job.scenario.duration.0 / 1000;
    let mut child = process::child_command(cpu_limit_s)
        .arg("scenario-child")
        .stdin(Stdio::piped())
        .spawn()
        .context("failed to start the simulation process")?;

    let request = Request {
        job,
        mode: job.scenario.mode,
        plans,
    };
    let mut stdin = child.stdin.take().context("the process has no input")?;
    stdin.write_all(&serde_json::to_vec(&request)?)?;
    // The child reads until the end of its input.
    drop(stdin);

    let output = child.wait_with_output()?;
    let mut runs = parse_responses(&output.stdout, &request.plans)?;

    // The seeds run in order, so a crash belongs to the first one without a result, or else to the last one.
    let mut seeds = request.plans.iter().map(|plan| plan.seed);
    let unfinished = seeds.clone().find(|seed| !runs.contains_key(seed));
    ensure!(
        output.status.success() && unfinished.is_none(),
        "the simulation of seed {} crashed: {}, {}",
        unfinished.or(seeds.next_back()).unwrap_or_default(),
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );

    // The original cluster reports after its copies.
    for runs in runs.values_mut() {
        runs.rotate_right(1);
    }
    Ok(runs)
}

fn parse_responses(output: &[u8], plans: &[SeedPlan]) -> Result<BTreeMap<u64, Vec<Run>>> {
    let mut runs: BTreeMap<u64, Vec<Run>> = BTreeMap::new();
    for response in serde_json::Deserializer::from_slice(output).into_iter::<Response>() {
        let response = response.context("the simulation printed an incomplete result")?;
        let recording = response.map_err(anyhow::Error::msg)?;
        let injected = plans
            .iter()
            .filter(|plan| plan.seed == recording.seed)
            .flat_map(|plan| &plan.faults)
            .filter(|fault| recording.faults.contains(&fault.number));
        let run = Run::new(
            recording.seed,
            injected.cloned().collect(),
            recording.timeline,
        );
        runs.entry(recording.seed).or_default().push(run);
    }
    Ok(runs)
}
