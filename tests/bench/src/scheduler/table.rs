//! Text and JSON output of the scheduler benchmark.

use std::fmt;

use serde_json::{Value, json};

use super::BindResult;

pub struct Line {
    pub workload: &'static str,
    /// Target throughput in pods per second.
    pub target_per_second: f64,
    pub decided_per_second: f64,
    /// The throughput and CPU cost of binding the pods through real servers. `None` if the benchmark ran without
    /// servers.
    pub bound: Option<BindResult>,
}

impl fmt::Display for Line {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.workload;
        let decided = self.decided_per_second;
        let Some(bound) = &self.bound else {
            return write!(out, "{name}: {decided:.0} pods/s scheduled in-process");
        };
        let verdict = match bound.per_second >= self.target_per_second {
            true => "ok",
            false => "MISSED",
        };
        write!(
            out,
            "{name}: {:.0} pods/s bound (target {:.0}: {verdict}), {:.0} us of server CPU per pod, {decided:.0} \
             pods/s scheduled in-process",
            bound.per_second, self.target_per_second, bound.cpu_micros
        )?;
        match bound.preemptors {
            0 => Ok(()),
            count => write!(out, "; {count} pods scheduled by preemption"),
        }
    }
}

fn value(line: &Line) -> Value {
    let bound = line.bound.as_ref();
    json!({
        "workload": line.workload,
        "wantedPerSecond": line.target_per_second,
        "decidedPerSecond": line.decided_per_second,
        "boundPerSecond": bound.map(|it| it.per_second),
        "cpuMicrosEach": bound.map(|it| it.cpu_micros),
        "preemptors": bound.map(|it| it.preemptors),
    })
}

pub fn print(lines: &[Line], nodes: u32, as_json: bool) {
    if as_json {
        let values: Vec<Value> = lines.iter().map(value).collect();
        println!("{:#}", json!({"nodes": nodes, "workloads": values}));
        return;
    }
    println!(
        "{nodes} nodes, {} CPU cores",
        std::thread::available_parallelism().map_or(0, usize::from)
    );
    for line in lines {
        println!("{line}");
    }
}
