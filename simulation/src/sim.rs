//! Discrete-event simulator: runs all hosts on one thread, each with its own Tokio runtime and a shared clock. The
//! clock jumps from event to event, so idle time is cheap.

mod idle;
mod network;
mod tcp;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinHandle, JoinSet, LocalSet};

use crate::determinism::{self, Clock};
pub use idle::wait;
use network::{Link, with};
pub use network::{RETRANSMIT_TIMEOUT, lookup};
pub use tcp::{TcpListener, TcpStream};

/// Length of one simulation step. The code that drives the simulation runs only between steps, so what it knows about
/// the hosts is at most this old.
const STEP_NS: u64 = 1_000_000;
/// Interval at which an idle host is polled. Polling is needed because the driver can also signal a host directly,
/// without sending a packet that would wake the host.
const IDLE_POLL_NS: u64 = 50_000_000;

/// The exit result of a host's program.
pub type Exit = Result<(), Box<dyn std::error::Error>>;

/// The error or panic with which a host's program has ended.
#[derive(Debug, thiserror::Error)]
#[error("{host}: {message}")]
pub struct HostFailure {
    host: String,
    /// The message of the program's error, which cannot leave the simulation's thread itself.
    message: String,
}

pub type Program = Pin<Box<dyn Future<Output = Exit>>>;
type ProgramFactory = Box<dyn Fn() -> Program>;

struct Process {
    // Fields are dropped in declaration order, and the order matters: tasks may access their runtime until they are
    // dropped.
    runtime: Runtime,
    tasks: LocalSet,
    main: JoinHandle<Exit>,
    is_paused: bool,
}

impl Process {
    fn start(program: Program, clock: Clock) -> Option<Process> {
        let build = || Builder::new_current_thread().enable_time().build();
        let runtime = determinism::with_clock(clock, build).ok()?;
        let tasks = LocalSet::new();
        tasks.spawn_local(idle::keep_timer_registered());
        let main = tasks.spawn_local(program);
        Some(Process {
            runtime,
            tasks,
            main,
            is_paused: false,
        })
    }
}

struct Host {
    name: String,
    /// Creates a new instance of the program. `None` for a program that runs only once.
    program: Option<ProgramFactory>,
    process: Option<Process>,
}

pub struct Sim {
    hosts: BTreeMap<usize, Host>,
    now_ns: u64,
    /// The deviation of each host's clocks, by host name.
    clocks: BTreeMap<String, Clock>,
}

impl Sim {
    /// Creates a simulator whose packets take at most `latency`. A thread can have only one simulator at a time.
    pub fn new(seed: u64, latency: Duration) -> Sim {
        with(|network| network.reset(seed, latency));
        Sim {
            hosts: BTreeMap::new(),
            now_ns: 0,
            clocks: BTreeMap::new(),
        }
    }

    fn clock(&mut self, name: &str) -> &mut Clock {
        self.clocks.entry(name.to_owned()).or_default()
    }

    /// Sets the speed of a host's clock, in millionths of the true speed. Call it before adding the host.
    pub fn set_clock_rate(&mut self, name: impl AsRef<str>, rate_ppm: u64) {
        self.clock(name.as_ref()).rate_ppm = Some(rate_ppm);
    }

    /// Steps a host's wall clock, so that it is `error_s` seconds ahead.
    pub fn set_wall_clock_error(&mut self, name: impl AsRef<str>, error_s: i64) {
        self.clock(name.as_ref()).wall_error_s = error_s;
    }

    fn install(&mut self, name: &str, first: Program, program: Option<ProgramFactory>) {
        let host = Host {
            name: name.to_owned(),
            program,
            process: Process::start(first, *self.clock(name)),
        };
        let machine = with(|network| network.machine(name));
        with(|network| network.schedule_now(machine));
        self.hosts.insert(machine, host);
    }

    /// Adds a host whose program can be restarted.
    pub fn host<F>(&mut self, name: impl AsRef<str>, program: impl Fn() -> F + 'static)
    where
        F: Future<Output = Exit> + 'static,
    {
        let program: ProgramFactory = Box::new(move || Box::pin(program()));
        self.install(name.as_ref(), program(), Some(program));
    }

    /// Adds a host that runs its program once.
    pub fn client(&mut self, name: impl AsRef<str>, program: impl Future<Output = Exit> + 'static) {
        self.install(name.as_ref(), Box::pin(program), None);
    }

    /// Adds a host that runs each program once, as a task of its own. The first error ends the host.
    pub fn clients(&mut self, name: impl AsRef<str>, programs: Vec<Program>) {
        self.client(name, async move {
            let mut tasks = JoinSet::new();
            for program in programs {
                tasks.spawn_local(program);
            }
            while let Some(ended) = tasks.join_next().await {
                ended??;
            }
            Ok(())
        });
    }

    pub fn elapsed(&self) -> Duration {
        Duration::from_nanos(self.now_ns)
    }

    fn advance(&mut self, now_ns: u64) {
        self.now_ns = self.now_ns.max(now_ns);
        determinism::set_elapsed_ns(self.now_ns);
    }

    /// Skips the steps that have no event, but not one that ends at a multiple of `interval`.
    pub fn skip_idle_steps(&mut self, interval: Duration) {
        let (event_ns, _) = with(|network| network.next());
        let limit_ns = (self.now_ns + 1).next_multiple_of(interval.as_nanos() as u64);
        let end_ns = event_ns.min(limit_ns).next_multiple_of(STEP_NS);
        self.advance(end_ns.saturating_sub(STEP_NS));
    }

    /// Runs all events of the next millisecond. Returns an error if a host's program failed.
    pub fn step(&mut self) -> Result<(), HostFailure> {
        let end_ns = self.now_ns + STEP_NS;
        loop {
            let (at_ns, machine) = with(|network| network.next());
            if at_ns > end_ns {
                break;
            }
            self.advance(at_ns);
            match machine {
                Some(machine) => self.run(machine)?,
                None => with(|network| network.deliver_next()),
            }
        }
        self.advance(end_ns);
        Ok(())
    }

    /// Runs a host until it is idle.
    fn run(&mut self, machine: usize) -> Result<(), HostFailure> {
        let host = self.hosts.get_mut(&machine);
        let Some((host, process)) = host.and_then(|host| {
            let process = host.process.take_if(|process| !process.is_paused)?;
            Some((host, process))
        }) else {
            with(|network| network.schedule_host(machine, u64::MAX));
            return Ok(());
        };
        with(|network| network.current = machine);
        let clock = self.clocks.get(&host.name).copied().unwrap_or_default();
        let due_ns = determinism::with_clock(clock, || idle::run(&process.runtime, &process.tasks));
        with(|network| network.schedule_host(machine, due_ns.min(self.now_ns + IDLE_POLL_NS)));
        if !process.main.is_finished() {
            host.process = Some(process);
            return Ok(());
        }
        let ended = process.runtime.block_on(process.main);
        let exit = ended.unwrap_or_else(|panic| Err(panic.into()));
        exit.map_err(|error| HostFailure {
            host: host.name.clone(),
            message: error.to_string(),
        })
    }

    fn host_mut(&mut self, name: &str) -> Option<(usize, &mut Host)> {
        let machine = with(|network| network.machine(name));
        self.hosts.get_mut(&machine).map(|host| (machine, host))
    }

    pub fn is_host_running(&self, name: impl AsRef<str>) -> bool {
        let mut hosts = self.hosts.values();
        hosts.any(|host| host.name == name.as_ref() && host.process.is_some())
    }

    /// Kills a host's program. Its connections are closed, as the kernel would do.
    pub fn crash(&mut self, name: impl AsRef<str>) {
        if let Some((_, host)) = self.host_mut(name.as_ref()) {
            host.process = None;
        }
    }

    /// Powers off a host without closing its connections. Its peers receive nothing from it until it is powered on
    /// again.
    pub fn cut_power(&mut self, name: impl AsRef<str>) {
        if let Some((machine, host)) = self.host_mut(name.as_ref()) {
            with(|network| network.power(machine, false));
            host.process = None;
        }
    }

    /// Restarts a host's program, and powers the host on if necessary.
    pub fn bounce(&mut self, name: impl AsRef<str>) {
        let clock = *self.clock(name.as_ref());
        if let Some((machine, host)) = self.host_mut(name.as_ref()) {
            host.process = None;
            with(|network| {
                network.power(machine, true);
                network.schedule_now(machine);
            });
            let program = host.program.as_ref();
            host.process = program.and_then(|program| Process::start(program(), clock));
        }
    }

    /// Pauses or resumes a host's program, like `SIGSTOP` and `SIGCONT`. The host keeps accepting connections and data.
    pub fn set_paused(&mut self, name: impl AsRef<str>, is_paused: bool) {
        if let Some((machine, host)) = self.host_mut(name.as_ref())
            && let Some(process) = &mut host.process
        {
            process.is_paused = is_paused;
            with(|network| network.schedule_now(machine));
        }
    }

    /// Resets all open connections of a host.
    pub fn reset_connections(&mut self, name: impl AsRef<str>) {
        with(|network| {
            let machine = network.machine(name.as_ref());
            network.reset_connections(machine);
        });
    }

    /// Adds half of `rtt` to the latency of every packet.
    pub fn set_round_trip_time(&mut self, rtt: Duration) {
        with(|network| network.propagation_ns = rtt.as_nanos() as u64 / 2);
    }

    /// Adds `rtt` to the round-trip time between a host and every other host.
    pub fn set_distance(&mut self, name: impl AsRef<str>, rtt: Duration) {
        with(|network| {
            let machine = network.machine(name.as_ref());
            network.machines[machine].distance_ns = rtt.as_nanos() as u64 / 2;
        });
    }

    /// Blocks or unblocks the connections that other hosts open to a host. The host's own connections keep working.
    pub fn set_inbound_blocked(&mut self, name: impl AsRef<str>, is_blocked: bool) {
        with(|network| {
            let machine = network.machine(name.as_ref());
            network.machines[machine].blocks_inbound = is_blocked;
            network.resume();
        });
    }

    /// Limits the bandwidth of each connection between two hosts, or removes the limit.
    pub fn set_link_bandwidth(
        &mut self,
        one: impl AsRef<str>,
        other: impl AsRef<str>,
        bytes_per_s: Option<u64>,
    ) {
        change_both_ways(one, other, |link| link.bytes_per_s = bytes_per_s);
    }

    /// Partitions the link in one direction. Data that is sent during the partition is delivered after the link is
    /// repaired, because TCP would retransmit it.
    pub fn partition_oneway(&mut self, from: impl AsRef<str>, to: impl AsRef<str>) {
        with(|network| network.link(from.as_ref(), to.as_ref()).cut = true);
    }

    pub fn repair_oneway(&mut self, from: impl AsRef<str>, to: impl AsRef<str>) {
        with(|network| {
            network.link(from.as_ref(), to.as_ref()).cut = false;
            network.resume();
        });
    }

    pub fn partition(&mut self, one: impl AsRef<str>, other: impl AsRef<str>) {
        self.partition_oneway(&one, &other);
        self.partition_oneway(&other, &one);
    }

    pub fn repair(&mut self, one: impl AsRef<str>, other: impl AsRef<str>) {
        self.repair_oneway(&one, &other);
        self.repair_oneway(&other, &one);
    }

    pub fn set_link_max_message_latency(
        &mut self,
        one: impl AsRef<str>,
        other: impl AsRef<str>,
        latency: Duration,
    ) {
        let latency_ns = latency.as_nanos() as u64;
        change_both_ways(one, other, |link| link.latency_ns = latency_ns);
    }

    /// Sets the fraction of messages that are lost and retransmitted.
    pub fn set_link_fail_rate(&mut self, one: impl AsRef<str>, other: impl AsRef<str>, share: f64) {
        change_both_ways(one, other, |link| link.loss = share);
    }
}

/// Changes both directions of the link between two hosts.
fn change_both_ways(one: impl AsRef<str>, other: impl AsRef<str>, change: impl Fn(&mut Link)) {
    with(|network| change(network.link(one.as_ref(), other.as_ref())));
    with(|network| change(network.link(other.as_ref(), one.as_ref())));
}
