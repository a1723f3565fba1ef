//! Rolling maintenance: the plan that takes machines through a reboot or a restart, and the decisions that advance it.
//!
//! The [`Plan`] is a record in the store, so any leader can continue it. [`engine`] decides each step from the plan and an
//! observation of the cluster, [`drain`] decides which pods to evict, and [`window`] when a plan may start by itself.

pub mod drain;
pub mod engine;
#[cfg(test)]
mod tests;
pub mod window;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use trireme_model::daemon::{ProcessStatus, RebootStatus};
use trireme_model::json::items;

/// A server, a witness or a node agent. `Display` prints `server/NAME` or `node/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Process {
    Server(String),
    Node(String),
}

impl Process {
    pub fn name(&self) -> &str {
        let (Process::Server(name) | Process::Node(name)) = self;
        name
    }

    pub fn is_server(&self) -> bool {
        matches!(self, Process::Server(_))
    }
}

impl fmt::Display for Process {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Process::Server(name) => write!(formatter, "server/{name}"),
            Process::Node(name) => write!(formatter, "node/{name}"),
        }
    }
}

/// The status of each process that was asked, or the reason why it did not respond.
pub type Statuses = BTreeMap<Process, Result<ProcessStatus, String>>;

fn servers_in(statuses: &Statuses) -> impl Iterator<Item = (&Process, Option<&RebootStatus>)> {
    let servers = statuses
        .iter()
        .take_while(|(process, _)| process.is_server());
    servers.map(|(server, status)| {
        (
            server,
            status
                .as_ref()
                .ok()
                .and_then(|status| status.reboot.as_ref()),
        )
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Drain each machine, run its hook and reboot it.
    Reboot,
    /// Restart each process with its installed binary. Pods keep running.
    Upgrade,
}

impl Operation {
    /// Returns the command that starts and cancels the operation.
    pub fn command(self) -> &'static str {
        match self {
            Operation::Reboot => "trireme reboot",
            Operation::Upgrade => "trireme upgrade",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// `None` means a tenth of the plan's nodes.
    pub max_parallel_nodes: Option<u32>,
    /// How long a machine must stay healthy after it has returned.
    pub settle_seconds: u32,
    /// How long a machine may take to return and settle, and to become eligible before that.
    pub timeout_seconds: u32,
    /// How long a drain may take, and then a hook.
    pub drain_timeout_seconds: u32,
    /// Also evict pods without a controller, and the last ready pod of a Service whose other pods stay unready.
    pub force: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    #[default]
    Pending,
    Draining,
    RunningHook,
    Restarting,
    Settling,
    Done,
    /// The plan was cancelled after the machine had been told to go down.
    Unchecked,
}

impl Phase {
    pub fn is_active(self) -> bool {
        !matches!(self, Phase::Pending | Phase::Done | Phase::Unchecked)
    }

    pub fn name(self) -> &'static str {
        match self {
            Phase::Pending => "pending",
            Phase::Draining => "draining",
            Phase::RunningHook => "running the hook",
            Phase::Restarting => "restarting",
            Phase::Settling => "settling",
            Phase::Done => "done",
            Phase::Unchecked => "restarted, not checked",
        }
    }
}

/// The processes that go down together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Machine {
    /// Servers come first. The first process runs the hook and reboots the machine.
    pub processes: Vec<Process>,
    pub phase: Phase,
    /// The ID of the boot that a reboot ends. It is set when the drain begins.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub boot: String,
    /// The reason why the machine has not left its phase.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub waiting_for: String,
}

impl Machine {
    pub fn new(mut processes: Vec<Process>) -> Machine {
        processes.sort();
        Machine {
            processes,
            ..Machine::default()
        }
    }

    /// Groups the servers in `statuses` and the `nodes` into machines by their boot IDs. The machines with servers come
    /// first, and the leader's last among them.
    pub fn group(
        statuses: &Statuses,
        nodes: impl Iterator<Item = (Process, String)>,
        leader: &str,
    ) -> Vec<Machine> {
        let boots = servers_in(statuses).map(|(server, reboot)| {
            (
                server.clone(),
                reboot.map(|reboot| reboot.boot.clone()).unwrap_or_default(),
            )
        });
        let mut by_boot: BTreeMap<String, Vec<Process>> = BTreeMap::new();
        for (process, boot) in boots.chain(nodes) {
            let key = if boot.is_empty() {
                process.to_string()
            } else {
                boot
            };
            by_boot.entry(key).or_default().push(process);
        }
        let leader = Process::Server(leader.to_owned());
        let mut machines: Vec<Machine> = by_boot.into_values().map(Machine::new).collect();
        machines.sort_by_cached_key(|machine| {
            let is_leader = machine.processes.contains(&leader);
            (!machine.has_server(), is_leader, machine.processes.clone())
        });
        machines
    }

    pub fn has_server(&self) -> bool {
        self.processes.iter().any(Process::is_server)
    }

    pub fn servers(&self) -> impl Iterator<Item = &str> {
        self.processes
            .iter()
            .filter(|process| process.is_server())
            .map(Process::name)
    }

    pub fn nodes(&self) -> impl Iterator<Item = &str> {
        self.processes
            .iter()
            .filter(|process| !process.is_server())
            .map(Process::name)
    }

    /// Returns the status of each process, or the first reason why there is none.
    pub fn statuses<'a>(&self, statuses: &'a Statuses) -> Result<Vec<&'a ProcessStatus>, String> {
        let status_of = |process: &Process| match statuses.get(process) {
            Some(Ok(status)) => Ok(status),
            Some(Err(error)) => Err(format!("{process} does not respond: {error}")),
            None => Err(format!("{process} has not been asked yet")),
        };
        self.processes.iter().map(status_of).collect()
    }

    /// Returns the reboot status of the process that reboots the machine, or the reason why it cannot do so safely.
    /// `statuses` must contain all servers.
    pub fn reboot_status<'a>(&self, statuses: &'a Statuses) -> Result<&'a RebootStatus, String> {
        let reported: Option<Vec<&RebootStatus>> = self
            .statuses(statuses)?
            .into_iter()
            .map(|status| status.reboot.as_ref())
            .collect();
        let reported = reported.unwrap_or_default();
        let Some((first, others)) = reported.split_first() else {
            return Err("its release cannot reboot a machine; upgrade it first".to_owned());
        };
        if let Some(obstacle) = &first.obstacle {
            return Err(obstacle.clone());
        }
        if others
            .iter()
            .any(|other| other.hook.is_some() && other.hook != first.hook)
        {
            return Err(
                "its server and its node have different values of --reboot-hook".to_owned(),
            );
        }

        for (server, reboot) in
            servers_in(statuses).filter(|(server, _)| !self.processes.contains(server))
        {
            if reboot.is_none_or(|reboot| reboot.boot == first.boot) {
                return Err(format!(
                    "{server} does not report that it runs on another machine"
                ));
            }
        }
        Ok(first)
    }

    pub fn requires_reboot(&self, statuses: &Statuses) -> bool {
        let statuses = self.statuses(statuses).unwrap_or_default();
        statuses
            .iter()
            .filter_map(|status| status.reboot.as_ref())
            .any(|reboot| reboot.is_required)
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.processes.iter().map(Process::to_string).collect();
        formatter.write_str(&names.join("+"))
    }
}

/// Returns true if a Node or a Pod has the condition `Ready`.
pub fn is_ready(object: &Value) -> bool {
    has_condition(object, "Ready")
}

/// Returns true if an object's condition of this type is `True`.
pub fn has_condition(object: &Value, name: &str) -> bool {
    let mut conditions = items(&object["status"]["conditions"]).iter();
    conditions.any(|condition| condition["type"] == name && condition["status"] == "True")
}

/// A member of the Raft cluster, as its status describes it.
#[derive(Clone, Debug, Default)]
pub struct ServerState {
    pub name: String,
    pub is_voter: bool,
    pub is_witness: bool,
    pub is_leader: bool,
    /// The reason why the server is unhealthy.
    pub problem: Option<String>,
}

/// Fails unless all servers are healthy, and the other machines' servers keep a quorum and an API.
pub fn check_quorum(
    operation: Operation,
    machine: &Machine,
    servers: &[ServerState],
) -> Result<(), String> {
    check_healthy(servers)?;
    let voters = servers.iter().filter(|server| server.is_voter);
    let remaining: Vec<&ServerState> = voters
        .clone()
        .filter(|server| machine.servers().all(|name| name != server.name))
        .collect();
    let keeps_quorum =
        2 * remaining.len() > voters.count() && remaining.iter().any(|server| !server.is_witness);
    // A restart takes seconds, and is the only way to upgrade a cluster that tolerates no failure.
    match keeps_quorum || operation == Operation::Upgrade {
        true => Ok(()),
        false => Err("the other servers are no quorum with an API".to_owned()),
    }
}

fn check_healthy(servers: &[ServerState]) -> Result<(), String> {
    servers.iter().try_for_each(|server| match &server.problem {
        Some(problem) => Err(format!("server {} is unhealthy: {problem}", server.name)),
        None => Ok(()),
    })
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    Running,
    /// No further machine goes down until an operator resumes or cancels the plan.
    Stopped {
        reason: String,
    },
    Cancelled,
    Done,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub id: u64,
    /// Changes when the plan is resumed, so that a machine repeats a step that has failed.
    pub attempt: u64,
    pub operation: Operation,
    pub settings: Settings,
    /// True if the maintenance window has started the plan. No machine begins after the window has closed.
    pub is_automatic: bool,
    pub machines: Vec<Machine>,
    pub state: State,
}

impl Plan {
    pub fn new(id: u64, operation: Operation, settings: Settings, machines: Vec<Machine>) -> Plan {
        Plan {
            id,
            attempt: id,
            operation,
            settings,
            is_automatic: false,
            machines,
            state: State::Running,
        }
    }

    pub fn has_active_machines(&self) -> bool {
        self.machines
            .iter()
            .any(|machine| machine.phase.is_active())
    }

    /// Returns true if the plan neither runs nor waits for an operator.
    pub fn is_finished(&self) -> bool {
        matches!(self.state, State::Done | State::Cancelled) && !self.has_active_machines()
    }

    /// Returns one line about the plan's progress.
    pub fn summary(&self) -> String {
        let command = self.operation.command();
        let done = self
            .machines
            .iter()
            .filter(|machine| machine.phase == Phase::Done);
        let progress = format!(
            "{} of {} machines are done",
            done.count(),
            self.machines.len()
        );
        match &self.state {
            State::Running => format!("`{command}` is running: {progress}"),
            State::Stopped { reason } => format!("`{command}` stopped at {reason}; {progress}"),
            State::Cancelled => format!("`{command}` was cancelled: {progress}"),
            State::Done => format!("`{command}` has finished: {progress}"),
        }
    }

    /// Returns the summary of an unfinished plan, and what the operator can do about it.
    pub fn summary_with_advice(&self) -> String {
        let command = self.operation.command();
        let advice = match (&self.state, self.operation) {
            (State::Cancelled, _) => {
                "Wait until its machines have gone down or are uncordoned".to_owned()
            }
            (State::Running, _) => format!("Wait for it, or run `{command} --cancel`"),
            (_, Operation::Reboot) => {
                format!("Fix the cause and run `{command} --resume`, or run `{command} --cancel`")
            }
            (_, Operation::Upgrade) => {
                format!("Fix the cause and run `{command}`, or run `{command} --cancel`")
            }
        };
        format!("{}. {advice}", self.summary())
    }

    /// Returns the indexes of the active machines, followed by those of the machines that are next.
    ///
    /// A machine with a server goes alone, and so does the first node, which shows whether nodes return at all.
    pub fn current(&self) -> Vec<usize> {
        let indexes = |wanted: fn(Phase) -> bool| {
            (0..self.machines.len()).filter(move |index| wanted(self.machines[*index].phase))
        };
        let mut current: Vec<usize> = indexes(Phase::is_active).collect();
        if self.state != State::Running {
            return current;
        }

        let nodes = self.machines.iter().filter(|machine| !machine.has_server());
        let limit = match self.settings.max_parallel_nodes {
            _ if !nodes.clone().any(|machine| machine.phase == Phase::Done) => 1,
            Some(limit) => limit as usize,
            None => nodes.count() / 10,
        };
        let mut has_server = current
            .iter()
            .any(|index| self.machines[*index].has_server());
        for next in indexes(|phase| phase == Phase::Pending) {
            has_server |= self.machines[next].has_server();
            if !current.is_empty() && (has_server || current.len() >= limit) {
                break;
            }
            current.push(next);
        }
        current
    }
}
