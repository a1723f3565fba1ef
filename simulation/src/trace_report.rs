//! Converts the trace of a server, replica, logic or proxy simulation into the report of `trireme simulate`.

use trireme_scenario::{Lane, Millis, Report, Run, Second, Timeline};

use crate::runner;

pub fn convert(command: &str, seed: u64, result: runner::Report) -> Report {
    let mut timeline = Timeline {
        seconds: vec![Second::default(); result.simulated_ms.div_ceil(1000) as usize],
        trace_hash: result.trace_hash(),
        violations: result.violations,
        ..Timeline::default()
    };
    let lines = result.trace.lines();
    for (time, text) in lines.filter_map(|line| line.trim_start().split_once(' ')) {
        let lane = match text {
            _ if text.starts_with("fault ") || text.starts_with("violation ") => Lane::Faults,
            _ if text.contains(" is the leader ") => Lane::Leadership,
            _ if text.contains(" hosts, ejected ") => Lane::Pods,
            _ => continue,
        };
        let at = Millis(time.parse().unwrap_or(0));
        timeline.add_event(lane, at, Millis(0), text.into());
    }

    Report {
        title: format!("simulation {command}"),
        passed: timeline.violations.is_empty(),
        seeds: 1,
        replay: format!("--seed {seed} --trace"),
        simulated: Run::new(seed, Vec::new(), timeline),
        ..Report::default()
    }
}
