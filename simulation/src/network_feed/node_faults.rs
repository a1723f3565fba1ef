//! Faults of the nodes. Each node alternates between a healthy period and one fault.
//!
//! These faults are not numbered, so `--only-faults` does not omit them.

use std::ops::Range;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::NODES;
use crate::cluster::topology::{SERVERS, node_host};
use crate::determinism::elapsed_ms;
use crate::machine;
use crate::record::Record;
use crate::sim::Sim;

const HEALTHY_MS: Range<u64> = 500..8_000;
/// The longer faults exceed the client's ping timeout and, in many runs, the servers' history.
const FAULT_MS: Range<u64> = 10..5_000;
/// The bandwidth of a throttled connection. It is about the average rate of the feed, so bursts queue up.
const THROTTLED_BYTES_PER_S: u64 = 4_000;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Crash,
    Pause,
    Throttle,
}

impl Fault {
    const ALL: [Fault; 3] = [Fault::Crash, Fault::Pause, Fault::Throttle];

    fn set_active(self, is_active: bool, host: &str, sim: &mut Sim) {
        match self {
            Fault::Crash if is_active => sim.crash(host),
            Fault::Crash => sim.bounce(host),
            Fault::Pause => sim.set_paused(host, is_active),
            Fault::Throttle => {
                let limit = is_active.then_some(THROTTLED_BYTES_PER_S);
                for server in 1..=SERVERS {
                    sim.set_link_bandwidth(host, machine::name(server), limit);
                }
            }
        }
    }
}

/// The current period of one node.
struct Period {
    host: String,
    fault: Option<Fault>,
    end_ms: u64,
}

impl Period {
    fn heal(&mut self, sim: &mut Sim, record: &Record) {
        if let Some(fault) = self.fault.take() {
            record.note("fault", format_args!("end {fault:?} of {}", self.host));
            fault.set_active(false, &self.host, sim);
        }
    }
}

pub struct NodeFaults {
    random: ChaCha8Rng,
    record: Record,
    periods: [Period; NODES.len()],
}

impl NodeFaults {
    pub fn new(seed: u64, record: Record) -> NodeFaults {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let periods = NODES.map(|node| Period {
            host: node_host(node),
            fault: None,
            end_ms: random.random_range(HEALTHY_MS),
        });
        NodeFaults {
            random,
            record,
            periods,
        }
    }

    /// Starts and ends the faults whose time has come.
    pub fn step(&mut self, sim: &mut Sim) {
        let now_ms = elapsed_ms();
        for period in self
            .periods
            .iter_mut()
            .filter(|period| period.end_ms <= now_ms)
        {
            if period.fault.is_some() {
                period.heal(sim, &self.record);
                period.end_ms = now_ms + self.random.random_range(HEALTHY_MS);
                continue;
            }

            let fault = Fault::ALL[self.random.random_range(0..Fault::ALL.len())];
            self.record.fault(format_args!("{fault:?} {}", period.host));
            fault.set_active(true, &period.host, sim);
            period.fault = Some(fault);
            period.end_ms = now_ms + self.random.random_range(FAULT_MS);
        }
    }

    pub fn heal(&mut self, sim: &mut Sim) {
        for period in &mut self.periods {
            period.heal(sim, &self.record);
        }
    }
}
