//! Advances a maintenance plan by one step.
//!
//! The caller must store the changed plan before it performs the actions. Every action can be repeated, and is returned
//! until an observation shows its effect. Timeouts use the leader's monotonic clock, and start again under a new leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trireme_model::daemon::{Maintenance, RebootOrder, RebootProgress, RebootStep};

use super::drain::{Pod, Round, Rules, Workloads};
use super::{
    Machine, Operation, Phase, Plan, Process, ServerState, Settings, State, Statuses,
    check_healthy, check_quorum,
};

/// How long a forced drain waits for another pod of a Service to become ready.
const FORCE_DELAY: Duration = Duration::from_secs(120);
/// How long a cancelled plan waits for a machine that has accepted the order to reboot.
const SHUTDOWN_DELAY: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, Default)]
pub struct NodeState {
    pub is_ready: bool,
    /// The boot ID in the Node's status.
    pub boot: String,
    pub is_cordoned: bool,
    /// True if maintenance has cordoned the node. A node that an operator has cordoned stays so.
    pub is_cordoned_by_maintenance: bool,
}

/// The state of the servers, and of the plan's [current](Plan::current) machines.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    pub servers: Vec<ServerState>,
    pub statuses: Statuses,
    /// A Node that has been deleted is missing.
    pub nodes: BTreeMap<String, NodeState>,
    /// For a server, a ready node that reaches no other server.
    pub dependent_nodes: BTreeMap<String, String>,
    pub workloads: Workloads,
    pub is_window_open: bool,
}

impl Observation {
    fn exists(&self, process: &Process) -> bool {
        match process {
            Process::Server(name) => self.servers.iter().any(|server| server.name == *name),
            Process::Node(name) => self.nodes.contains_key(name),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Cordon(String),
    Uncordon(String),
    Evict {
        namespace: String,
        name: String,
        uid: String,
    },
    /// Transfer leadership to a server other than these.
    TransferLeadership(Vec<String>),
    Send(Process, Maintenance),
}

/// The leader's in-memory state for a machine's current phase.
#[derive(Debug)]
struct Timer {
    attempt: u64,
    phase: Phase,
    since: Duration,
    first_pods: Option<BTreeSet<String>>,
    /// The start times of the machine's processes, and the time since which they have been healthy.
    healthy: Option<(Vec<String>, Duration)>,
}

/// The reason why a machine stays in its phase.
enum Hold {
    Waiting(String),
    Failed(String),
}

impl From<String> for Hold {
    fn from(reason: String) -> Hold {
        Hold::Waiting(reason)
    }
}

fn waiting<T>(reason: &str) -> Result<T, Hold> {
    Err(Hold::Waiting(reason.to_owned()))
}

#[derive(Debug, Default)]
pub struct Engine {
    /// By the machine's index in the plan.
    timers: BTreeMap<usize, Timer>,
}

impl Engine {
    /// Advances the current machines of `plan`, and returns the actions to perform.
    pub fn step(&mut self, plan: &mut Plan, observed: &Observation, now: Duration) -> Vec<Action> {
        let current = plan.current();
        self.timers
            .retain(|index, timer| current.contains(index) && timer.attempt == plan.attempt);
        let pods = observed.workloads.by_node();
        let pods_of = |machine: &Machine| -> Vec<&Pod> {
            let of_nodes = machine.nodes().filter_map(|node| pods.get(node));
            of_nodes.flatten().copied().collect()
        };
        let mut round = Round::new(&observed.workloads);
        for machine in current.iter().map(|index| &plan.machines[*index]) {
            if matches!(machine.phase, Phase::Restarting | Phase::Settling) {
                round.mark_going_down(&pods_of(machine));
            }
        }
        let mut actions = Vec::new();
        let may_begin = !plan.is_automatic || observed.is_window_open;

        let mut has_pending = false;
        for index in current {
            let machine = &plan.machines[index];
            if machine.phase == Phase::Pending && (has_pending || !may_begin) {
                continue;
            }
            let new_timer = || Timer {
                attempt: plan.attempt,
                phase: machine.phase,
                since: now,
                first_pods: None,
                healthy: None,
            };
            let timer = self.timers.entry(index).or_insert_with(new_timer);
            if timer.phase != machine.phase {
                *timer = new_timer();
            }

            let mut step = Step {
                operation: plan.operation,
                attempt: plan.attempt,
                settings: plan.settings,
                state: &plan.state,
                machine: machine.clone(),
                pods: pods_of(machine),
                observed,
                round: &mut round,
                timer,
                now,
                actions: &mut actions,
            };
            let failure = step.run();
            plan.machines[index] = step.machine;
            // The plan's order must be the order in which the drains begin.
            has_pending |= plan.machines[index].phase == Phase::Pending;
            if let Some(failure) = failure.filter(|_| plan.state == State::Running) {
                let reason = format!("{}: {failure}", plan.machines[index]);
                plan.state = State::Stopped { reason };
            }
        }

        actions.extend(round.evictions.iter().map(|pod| Action::Evict {
            namespace: pod.namespace.clone(),
            name: pod.name.clone(),
            uid: pod.uid.clone(),
        }));
        let is_complete = plan
            .machines
            .iter()
            .all(|machine| machine.phase == Phase::Done);
        let has_run_out_of_time =
            plan.state == State::Running && !may_begin && !plan.has_active_machines();
        if is_complete || has_run_out_of_time {
            plan.state = State::Done;
        }
        actions
    }
}

/// One step of one machine.
struct Step<'a, 'o> {
    operation: Operation,
    attempt: u64,
    settings: Settings,
    state: &'a State,
    machine: Machine,
    pods: Vec<&'o Pod>,
    observed: &'o Observation,
    round: &'a mut Round<'o>,
    timer: &'a mut Timer,
    now: Duration,
    actions: &'a mut Vec<Action>,
}

impl Step<'_, '_> {
    /// Moves the machine to its next phase, or records what it waits for. Returns the reason to stop the plan.
    fn run(&mut self) -> Option<String> {
        let all = self.machine.processes.clone();
        self.machine
            .processes
            .retain(|process| self.observed.exists(process));
        let phase = self.machine.phase;
        let next = match phase {
            _ if self.machine.processes.is_empty() => {
                self.machine.processes = all;
                Ok(Phase::Done)
            }
            Phase::Pending if *self.state != State::Running => Ok(phase),
            Phase::Pending => self.begin(),
            Phase::RunningHook
                if matches!(self.state, State::Stopped { .. })
                    && self.progress() == Ok(RebootProgress::RunningHook) =>
            {
                waiting("the hook has not finished")
            }
            Phase::Draining | Phase::RunningHook if *self.state != State::Running => {
                self.release(Phase::Pending)
            }
            Phase::Draining => self.drain(),
            Phase::RunningHook => self.run_hook(),
            Phase::Restarting => self.restart(),
            Phase::Settling => self.settle(),
            Phase::Done | Phase::Unchecked => Ok(phase),
        };

        let timeout_seconds = match phase {
            Phase::Draining | Phase::RunningHook => self.settings.drain_timeout_seconds,
            Phase::Settling => self
                .settings
                .timeout_seconds
                .saturating_add(self.settings.settle_seconds),
            _ => self.settings.timeout_seconds,
        };
        match next {
            Ok(phase) => {
                self.machine.phase = phase;
                self.machine.waiting_for.clear();
                None
            }
            Err(Hold::Failed(reason)) => Some(reason),
            Err(Hold::Waiting(reason)) => {
                let has_timed_out = self.elapsed() >= Duration::from_secs(timeout_seconds.into());
                let failure = has_timed_out
                    .then(|| format!("still {} after {timeout_seconds} s: {reason}", phase.name()));
                self.machine.waiting_for = reason;
                failure
            }
        }
    }

    fn elapsed(&self) -> Duration {
        self.now.saturating_sub(self.timer.since)
    }

    fn begin(&mut self) -> Result<Phase, Hold> {
        if self.operation == Operation::Upgrade {
            if self.has_restarted() {
                return Ok(Phase::Done);
            }
            self.machine.statuses(&self.observed.statuses)?;
            self.check_may_go_down()?;
            return Ok(Phase::Restarting);
        }

        let boot = &self.machine.reboot_status(&self.observed.statuses)?.boot;
        self.check_nodes_ready()?;
        self.check_may_go_down()?;
        self.machine.boot.clone_from(boot);
        Ok(Phase::Draining)
    }

    fn check_nodes_ready(&self) -> Result<(), String> {
        match self
            .machine
            .nodes()
            .find(|name| !self.observed.nodes[*name].is_ready)
        {
            Some(name) => Err(format!("node {name} is not ready")),
            None => Ok(()),
        }
    }

    /// Fails if the cluster cannot spare the machine now. Moves leadership away from it.
    fn check_may_go_down(&mut self) -> Result<(), Hold> {
        let servers = &self.observed.servers;
        check_quorum(self.operation, &self.machine, servers)?;
        let own: Vec<String> = self.machine.servers().map(str::to_owned).collect();
        for name in own.iter().filter(|_| self.operation == Operation::Reboot) {
            let dependent = self.observed.dependent_nodes.get(name);
            if let Some(node) =
                dependent.filter(|node| self.machine.nodes().all(|own| own != *node))
            {
                return Err(format!("node {node} reaches no server but {name}").into());
            }
        }

        let is_leader = servers
            .iter()
            .any(|server| server.is_leader && own.contains(&server.name));
        let has_successor = servers
            .iter()
            .any(|server| server.is_voter && !server.is_witness && !own.contains(&server.name));
        if is_leader && has_successor {
            self.actions.push(Action::TransferLeadership(own));
            return waiting("it is the leader");
        }
        Ok(())
    }

    fn drain(&mut self) -> Result<Phase, Hold> {
        let nodes = self
            .machine
            .nodes()
            .filter(|name| !self.observed.nodes[*name].is_cordoned);
        let cordons: Vec<Action> = nodes.map(|name| Action::Cordon(name.to_owned())).collect();
        if !cordons.is_empty() {
            self.actions.extend(cordons);
            self.round.claim(&self.pods);
            return waiting("it is not cordoned yet");
        }

        let evicts_last_ready_pods = self.settings.force && self.elapsed() >= FORCE_DELAY;
        let uids = || self.pods.iter().map(|pod| pod.uid.clone()).collect();
        let rules = Rules {
            first_pods: self.timer.first_pods.get_or_insert_with(uids),
            evicts_lost_pods: self.settings.force,
            evicts_last_ready_pods,
        };
        self.round.drain(&self.pods, rules)?;

        // The machine may have rebooted by itself, without its hook.
        let status = self.machine.reboot_status(&self.observed.statuses)?;
        self.machine.boot.clone_from(&status.boot);
        Ok(Phase::RunningHook)
    }

    /// An operator can uncordon a drained machine, and so can a plan that stops and is resumed at once.
    fn is_cordoned(&self) -> bool {
        let mut nodes = self.machine.nodes();
        nodes.all(|name| self.observed.nodes[name].is_cordoned)
    }

    /// Returns the progress of the machine's reboot in this attempt.
    fn progress(&self) -> Result<RebootProgress, String> {
        let statuses = self.machine.statuses(&self.observed.statuses)?;
        let reboot = statuses.first().and_then(|status| status.reboot.as_ref());
        let reboot = reboot.filter(|reboot| reboot.attempt == self.attempt);
        Ok(reboot
            .map(|reboot| reboot.progress.clone())
            .unwrap_or_default())
    }

    fn send(&mut self, request: Maintenance) {
        let first = self.machine.processes.first().cloned();
        self.actions
            .extend(first.map(|process| Action::Send(process, request)));
    }

    fn order(&mut self, step: RebootStep) {
        self.send(Maintenance::Order(RebootOrder {
            step,
            attempt: self.attempt,
            boot: self.machine.boot.clone(),
        }));
    }

    fn run_hook(&mut self) -> Result<Phase, Hold> {
        // The pods that are still here stay, so their budgets and Services must allow their loss.
        let rules = Rules {
            first_pods: &BTreeSet::new(),
            evicts_lost_pods: self.settings.force,
            evicts_last_ready_pods: self.settings.force,
        };
        let drained = self.round.drain(&self.pods, rules);
        if self.has_restarted() {
            return Ok(Phase::Settling);
        }
        if !self.is_cordoned() {
            return Ok(Phase::Draining);
        }

        match self.progress()? {
            RebootProgress::Idle => self.order(RebootStep::RunHook),
            RebootProgress::RunningHook => {}
            RebootProgress::Failed(reason) => return Err(Hold::Failed(reason)),
            RebootProgress::Prepared | RebootProgress::Rebooting => {
                drained?;
                self.check_may_go_down()?;
                return Ok(Phase::Restarting);
            }
        }
        waiting("the hook has not finished")
    }

    /// Returns true if all processes respond, and run in another boot or run their installed binary.
    fn has_restarted(&self) -> bool {
        let statuses = self.machine.statuses(&self.observed.statuses);
        statuses.is_ok_and(|statuses| {
            statuses.iter().all(|status| match self.operation {
                Operation::Reboot => status
                    .reboot
                    .as_ref()
                    .is_some_and(|reboot| reboot.boot != self.machine.boot),
                Operation::Upgrade => status.installed.is_none(),
            })
        })
    }

    fn restart(&mut self) -> Result<Phase, Hold> {
        self.round.claim_for_staying(&self.pods);
        if self.has_restarted() {
            return Ok(Phase::Settling);
        }
        let progress = self.progress();
        let is_abandoned = match (self.state, &progress) {
            (State::Running, _)
            | (State::Stopped { .. }, Ok(RebootProgress::Rebooting) | Err(_)) => false,
            // A server that is about to go down still looks healthy to the next plan.
            (State::Cancelled, Ok(RebootProgress::Rebooting)) => self.elapsed() >= SHUTDOWN_DELAY,
            _ => true,
        };
        if is_abandoned {
            return self.release(match progress {
                Ok(RebootProgress::Rebooting) | Err(_) => Phase::Unchecked,
                Ok(_) => Phase::Pending,
            });
        }

        match (self.operation, progress?) {
            (Operation::Upgrade, _) => {
                self.check_may_go_down()?;
                self.send(Maintenance::Restart);
                waiting("it still runs the old program")
            }
            (_, RebootProgress::Failed(reason)) => Err(Hold::Failed(reason)),
            (_, RebootProgress::Rebooting) => waiting("it has not gone down"),
            (_, RebootProgress::Prepared) if !self.is_cordoned() => Ok(Phase::Draining),
            (_, RebootProgress::Prepared) => {
                self.check_may_go_down()?;
                self.order(RebootStep::Reboot);
                waiting("it has not gone down")
            }
            // The process has restarted, or the plan was resumed.
            (_, RebootProgress::Idle | RebootProgress::RunningHook) => Ok(Phase::RunningHook),
        }
    }

    fn settle(&mut self) -> Result<Phase, Hold> {
        self.round.claim_for_staying(&self.pods);
        if *self.state == State::Cancelled {
            return self.release(Phase::Unchecked);
        }
        let before = self.timer.healthy.take();
        let starts = self.check_returned()?;
        let since = match before {
            Some((earlier, since)) if earlier == starts => since,
            _ => self.now,
        };
        self.timer.healthy = Some((starts, since));

        if self.now.saturating_sub(since) < Duration::from_secs(self.settings.settle_seconds.into())
        {
            return waiting("it has not stayed healthy for long enough");
        }
        self.release(Phase::Done)
    }

    /// Returns the start times of the machine's processes, if they and all servers are healthy.
    fn check_returned(&self) -> Result<Vec<String>, String> {
        let statuses = self.machine.statuses(&self.observed.statuses)?;
        check_healthy(&self.observed.servers)?;
        self.check_nodes_ready()?;
        // A Node stays ready through a quick reboot.
        let is_outdated = |name: &&str| {
            self.operation == Operation::Reboot
                && self.observed.nodes[*name].boot == self.machine.boot
        };
        if let Some(name) = self.machine.nodes().find(is_outdated) {
            return Err(format!(
                "node {name} has not reported its status since the reboot"
            ));
        }
        Ok(statuses
            .iter()
            .map(|status| status.started.clone())
            .collect())
    }

    /// Uncordons the machine, and then moves it to `phase`.
    fn release(&mut self, phase: Phase) -> Result<Phase, Hold> {
        let nodes = self
            .machine
            .nodes()
            .filter(|name| self.observed.nodes[*name].is_cordoned_by_maintenance);
        let uncordons: Vec<Action> = nodes
            .map(|name| Action::Uncordon(name.to_owned()))
            .collect();
        if uncordons.is_empty() || self.operation == Operation::Upgrade {
            return Ok(phase);
        }
        self.actions.extend(uncordons);
        waiting("it is still cordoned")
    }
}
