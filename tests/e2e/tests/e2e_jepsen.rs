//! A short Jepsen test that is part of the regular test suite. To run the Jepsen tests with all faults, use `cargo run
//! -p jepsen -- all`.

use anyhow::{Context, Result, bail};
use jepsen::cluster::Machines;
use jepsen::fault;
use jepsen::round::{self, Interrupted};
use jepsen::workload::{self, Verdict};

const FAULTS: [&str; 3] = ["kill-leader", "isolate", "pause-leader"];
/// Random seed that determines which server is partitioned from the others, and which operations the clients send.
const SEED: u64 = 1;
/// Maximum size of each server's log file. The limit ensures that a server logs a peer failure once, and not for every
/// missed heartbeat.
const MAX_LOG_BYTES: u64 = 32 << 10;

#[test]
fn histories_are_consistent_under_server_faults() -> Result<()> {
    let machines = Machines::start(3, 1, false)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let mut failures = Vec::new();
    for name in FAULTS {
        let fault = fault::ALL.iter().find(|fault| fault.name == name);
        let fault = fault.context("unknown fault")?;
        let workloads = workload::all();
        let not_interrupted = Interrupted::default();
        let round = round::with_fault(
            &runtime,
            &machines,
            fault,
            workloads,
            SEED,
            &not_interrupted,
        )
        .with_context(|| machines.cluster.logs())?
        .context("the fault was skipped, but has no prerequisites")?;
        for result in round.tried {
            let line = format!("{name:<14} {:<10} {}", result.workload, result.verdict);
            println!("{line}");
            if !matches!(result.verdict, Verdict::Valid(_)) {
                failures.push(line);
            }
        }
    }
    for server in &machines.servers {
        let log = machines.cluster.data().join(format!("logs/{server}.log"));
        let bytes = std::fs::metadata(&log)?.len();
        if bytes > MAX_LOG_BYTES {
            failures.push(format!("{server} has logged {bytes} bytes"));
        }
    }
    if !failures.is_empty() {
        bail!("{}\n{}", failures.join("\n"), machines.cluster.logs());
    }
    machines.end()
}
