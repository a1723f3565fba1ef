//! The short selection that every run of the tests makes: `cargo run -p jepsen -- all` has the rest.

use anyhow::{Context, Result, bail};
use jepsen::cluster::Machines;
use jepsen::fault;
use jepsen::round::{self, Interrupted};
use jepsen::workload::{self, Verdict};

const FAULTS: [&str; 3] = ["kill-leader", "isolate", "pause-leader"];
/// Decides who is isolated, and what clients do.
const SEED: u64 = 1;
/// Of each server: what fails is said once, not with every heartbeat that it misses.
const LOG_BYTES_MAX: u64 = 32 << 10;

#[test]
fn what_clients_are_told_is_true_while_servers_fail() -> Result<()> {
    let machines = Machines::start(3, 1, false)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let mut wrong = Vec::new();
    for name in FAULTS {
        let fault = fault::ALL.iter().find(|fault| fault.name == name);
        let fault = fault.context("a fault")?;
        let workloads = workload::all();
        let never = Interrupted::default();
        let round = round::with_fault(&runtime, &machines, fault, workloads, SEED, &never)
            .with_context(|| machines.cluster.logs())?
            .context("it can be done everywhere")?;
        for tried in round.tried {
            let line = format!("{name:<14} {:<10} {}", tried.workload, tried.verdict);
            println!("{line}");
            if !matches!(tried.verdict, Verdict::Valid(_)) {
                wrong.push(line);
            }
        }
    }
    for server in &machines.servers {
        let log = machines.cluster.data().join(format!("logs/{server}.log"));
        let bytes = std::fs::metadata(&log)?.len();
        if bytes > LOG_BYTES_MAX {
            wrong.push(format!("{server} has logged {bytes} bytes"));
        }
    }
    if !wrong.is_empty() {
        bail!("{}\n{}", wrong.join("\n"), machines.cluster.logs());
    }
    machines.end()
}
