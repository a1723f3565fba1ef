//! Simulates one seed in a child process, because a simulation replaces the clocks and the entropy of its process.

use std::io::Write;
use std::process::Stdio;

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use trireme_scenario::{PlannedFault, Run, Timeline};

use super::job::Job;
use crate::{cluster, runner};

/// The CPU time limit of a child is this plus a share for each simulated second. It only stops a run that hangs.
const BASE_CPU_S: u64 = 600;
const CPU_S_PER_SIMULATED_S: u64 = 20;

/// The JSON on a child's standard input. The parent borrows the job, and the child owns it.
#[derive(Serialize, Deserialize)]
struct Request<J> {
    job: J,
    seed: u64,
    faults: Vec<PlannedFault>,
}

/// The JSON on a child's standard output.
#[derive(Serialize, Deserialize)]
enum Response {
    /// The scenario ran to its end, whether or not its expectations held.
    Finished(Timeline),
    /// The scenario could not run, for example because a workload did not become ready.
    Failed { message: String },
}

/// Runs `simulation scenario-child`: reads a request from standard input, simulates it, and prints the response.
pub fn main() -> Result<()> {
    let input = std::io::read_to_string(std::io::stdin())?;
    let Request::<Job> { job, seed, faults } = serde_json::from_str(&input)?;

    let response = match runner::on_simulation_thread(move || cluster::run(job, seed, faults)) {
        Ok(timeline) => Response::Finished(timeline),
        Err(error) => Response::Failed {
            message: format!("{error:#}"),
        },
    };
    println!("{}", serde_json::to_string(&response)?);
    std::process::exit(0)
}

/// Simulates one seed with the given faults in a new process, and waits for the result.
pub fn simulate(job: &Job, seed: u64, faults: Vec<PlannedFault>) -> Result<Run> {
    let cpu_limit_s = BASE_CPU_S + CPU_S_PER_SIMULATED_S * job.scenario.duration.0 / 1000;
    let mut child = runner::child_command(cpu_limit_s)
        .arg("scenario-child")
        .stdin(Stdio::piped())
        .spawn()
        .context("failed to start the simulation process")?;

    let request = Request { job, seed, faults };
    let mut stdin = child.stdin.take().context("the process has no input")?;
    stdin.write_all(&serde_json::to_vec(&request)?)?;
    // The child reads until the end of its input.
    drop(stdin);

    let output = child.wait_with_output()?;
    ensure!(
        output.status.success(),
        "the simulation of seed {seed} crashed: {}, {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    match serde_json::from_slice(&output.stdout)? {
        Response::Finished(timeline) => Ok(Run::new(seed, request.faults, timeline)),
        Response::Failed { message } => bail!(message),
    }
}
