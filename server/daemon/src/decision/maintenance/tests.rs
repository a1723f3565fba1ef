//! Runs the engine against a model of a cluster that loses leaders, requests and servers at random.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use trireme_model::daemon::{Maintenance, RebootProgress, RebootStep};
use trireme_model::selector::LabelSelector;

use super::drain::{Budget, Fate, Forecast, Pod, Service, Workloads, forecast};
use super::engine::{Action, Engine, NodeState, Observation};
use super::*;

const SEEDS: u64 = 40;
const MAX_SECONDS: u64 = 20_000;
const SETTINGS: Settings = Settings {
    max_parallel_nodes: Some(3),
    settle_seconds: 15,
    timeout_seconds: 900,
    drain_timeout_seconds: 1800,
    force: false,
};
/// Each of these applications has three pods on fixed nodes, and a budget that allows the loss of one.
const QUORUM_APPS: [&str; 2] = ["a", "b"];
/// This application has two pods that can run anywhere, a Service, and no budget.
const WEB: &str = "web";
/// This application is a DaemonSet on two nodes, with a Service.
const AGENT: &str = "agent";

#[derive(Default)]
struct Host {
    name: String,
    is_server: bool,
    is_node: bool,
    boots: u32,
    /// The second at which the machine is up again.
    up_at: u64,
    reboot: RebootStatus,
    node: NodeState,
    is_upgraded: bool,
    never_returns: bool,
    /// The result of the machine's hook, unless it succeeds.
    hook: Option<RebootProgress>,
}

struct ModelPod {
    app: &'static str,
    pinned_to: Option<usize>,
    ignores_cordon: bool,
    host: Option<usize>,
    generation: u32,
    ready_at: u64,
    gone_at: Option<u64>,
}

struct Model {
    random: StdRng,
    now: u64,
    hosts: Vec<Host>,
    pods: Vec<ModelPod>,
    leader: usize,
    /// A server that is unhealthy for another reason, and the second at which it recovers.
    failed_server: (usize, u64),
    engine: Engine,
    plan: Plan,
}

fn label(app: &str) -> BTreeMap<String, String> {
    [("app".to_owned(), app.to_owned())].into()
}

fn pod(app: &str, name: &str, node: &str) -> Pod {
    Pod {
        namespace: "default".to_owned(),
        name: name.to_owned(),
        uid: name.to_owned(),
        node: node.to_owned(),
        labels: label(app),
        fate: Fate::Replaced,
        is_ready: true,
        is_terminating: false,
    }
}

fn budget(app: &str, disruptions_allowed: usize) -> Budget {
    Budget {
        name: app.to_owned(),
        selector: LabelSelector::from_map(&label(app)),
        disruptions_allowed,
        allows_unready: true,
    }
}

fn service(app: &str) -> Service {
    Service {
        name: app.to_owned(),
        selector: label(app),
    }
}

impl Host {
    fn processes(&self) -> Vec<Process> {
        let server = self.is_server.then(|| Process::Server(self.name.clone()));
        server
            .into_iter()
            .chain(self.is_node.then(|| Process::Node(self.name.clone())))
            .collect()
    }

    fn boot(&self) -> String {
        format!("{}/{}", self.name, self.boots)
    }
}

impl Model {
    /// Creates three servers, of which the first is also a node, and `nodes` more nodes.
    fn new(seed: u64, nodes: usize, operation: Operation, settings: Settings) -> Model {
        let mut random = StdRng::seed_from_u64(seed);
        let host = |index: usize| Host {
            name: format!("m{index:03}"),
            is_server: index < 3,
            is_node: index >= 3 || index == 0 && operation == Operation::Reboot,
            ..Host::default()
        };
        let hosts: Vec<Host> = (0..3 + nodes).map(host).collect();
        let mut pods = Vec::new();
        for (app, count) in [
            (QUORUM_APPS[0], 3),
            (QUORUM_APPS[1], 3),
            (WEB, 2),
            (AGENT, 2),
        ] {
            for index in rand::seq::index::sample(&mut random, nodes, count) {
                pods.push(ModelPod {
                    app,
                    pinned_to: (app != WEB).then_some(3 + index),
                    ignores_cordon: false,
                    host: Some(3 + index),
                    generation: 0,
                    ready_at: 0,
                    gone_at: None,
                });
            }
        }
        let machines = hosts
            .iter()
            .map(|host| Machine::new(host.processes()))
            .collect();
        Model {
            random,
            now: 0,
            hosts,
            pods,
            leader: 0,
            failed_server: (0, 0),
            engine: Engine::default(),
            plan: Plan::new(1, operation, settings, machines),
        }
    }

    fn is_up(&self, index: usize) -> bool {
        self.hosts[index].up_at <= self.now
    }

    fn is_healthy(&self, index: usize) -> bool {
        self.is_up(index) && !(self.failed_server.0 == index && self.now < self.failed_server.1)
    }

    fn is_ready(&self, pod: &ModelPod) -> bool {
        pod.host.is_some() && pod.ready_at <= self.now && pod.gone_at.is_none()
    }

    fn ready_pods(&self, app: &str) -> usize {
        self.pods
            .iter()
            .filter(|pod| pod.app == app && self.is_ready(pod))
            .count()
    }

    fn observe(&self) -> Observation {
        let mut observed = Observation::default();
        for (index, host) in self.hosts.iter().enumerate() {
            let status = ProcessStatus {
                installed: (!host.is_upgraded).then(String::new),
                started: host.boot(),
                reboot: Some(RebootStatus {
                    boot: host.boot(),
                    ..host.reboot.clone()
                }),
                ..ProcessStatus::default()
            };
            for process in host.processes() {
                let status = self.is_up(index).then(|| status.clone());
                observed
                    .statuses
                    .insert(process, status.ok_or_else(|| "timed out".to_owned()));
            }
            observed
                .nodes
                .extend(host.is_node.then(|| (host.name.clone(), host.node.clone())));
            observed.servers.extend(host.is_server.then(|| ServerState {
                name: host.name.clone(),
                is_voter: true,
                is_witness: false,
                is_leader: index == self.leader,
                problem: (!self.is_healthy(index)).then(|| "unreachable".to_owned()),
            }));
        }

        for (index, model) in self.pods.iter().enumerate() {
            let node = model.host.map_or("", |host| &self.hosts[host].name);
            observed.workloads.add_pod(Pod {
                fate: if model.app == AGENT {
                    Fate::Stays
                } else {
                    Fate::Replaced
                },
                // A machine that is down cannot report that its pods are.
                is_ready: self.is_ready(model) || model.host.is_some_and(|host| !self.is_up(host)),
                is_terminating: model.gone_at.is_some(),
                ..pod(model.app, &format!("{index}-{}", model.generation), node)
            });
        }
        let namespace = observed.workloads.namespaces.get_mut("default").unwrap();
        namespace.budgets = QUORUM_APPS
            .map(|app| budget(app, self.ready_pods(app).saturating_sub(2)))
            .into();
        namespace.services = vec![service(WEB), service(AGENT)];
        observed
    }

    fn host(&self, name: &str) -> usize {
        self.hosts
            .iter()
            .position(|host| host.name == name)
            .unwrap()
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Cordon(ref name) | Action::Uncordon(ref name) => {
                let index = self.host(name);
                let node = &mut self.hosts[index].node;
                node.is_cordoned = matches!(action, Action::Cordon(_));
                node.is_cordoned_by_maintenance = node.is_cordoned;
            }
            Action::Evict { name, .. } => {
                let index: usize = name.split('-').next().unwrap().parse().unwrap();
                self.pods[index].gone_at = Some(self.now + self.random.random_range(1..30));
            }
            Action::TransferLeadership(_) => self.elect(),
            Action::Send(process, request) => self.receive(self.host(process.name()), request),
        }
    }

    fn receive(&mut self, index: usize, request: Maintenance) {
        let host = &mut self.hosts[index];
        match request {
            Maintenance::Order(order) if order.step == RebootStep::RunHook => {
                host.reboot.attempt = order.attempt;
                host.reboot.progress = host.hook.clone().unwrap_or(RebootProgress::Prepared);
            }
            Maintenance::Order(order) => {
                assert_eq!(
                    (order.boot, &host.reboot.progress),
                    (host.boot(), &RebootProgress::Prepared)
                );
                assert!(host.node.is_cordoned || !host.is_node);
                let downtime = self.random.random_range(2..200);
                for pod in self.pods.iter_mut().filter(|pod| pod.host == Some(index)) {
                    assert!(
                        pod.app == AGENT || pod.ignores_cordon,
                        "the machine has pods"
                    );
                    pod.ready_at = self.now + downtime + self.random.random_range(1..100);
                }
                self.take_down(index, downtime);
            }
            _ => {
                host.is_upgraded = true;
                self.take_down(index, 5);
            }
        }
    }

    fn take_down(&mut self, index: usize, seconds: u64) {
        assert!(
            (0..3).all(|server| self.is_healthy(server)),
            "a server is down already"
        );
        assert_ne!(index, self.leader);
        let host = &mut self.hosts[index];
        host.boots += 1;
        host.reboot = RebootStatus::default();
        host.up_at = if host.never_returns {
            u64::MAX
        } else {
            self.now + seconds
        };
    }

    fn elect(&mut self) {
        let others = (1..3).map(|offset| (self.leader + offset) % 3);
        self.leader = others
            .into_iter()
            .find(|server| self.is_healthy(*server))
            .unwrap_or(self.leader);
        self.engine = Engine::default();
    }

    fn inject_faults(&mut self) {
        if self.random.random_ratio(1, 300) {
            self.elect();
        }
        if self.random.random_ratio(1, 300) && (0..3).all(|server| self.is_healthy(server)) {
            self.failed_server = ((self.leader + 1) % 3, self.now + 60);
        }
    }

    /// Advances the nodes and the controllers.
    fn run_cluster(&mut self) {
        for host in &mut self.hosts {
            // A Node is updated some seconds after its machine has booted.
            host.node.is_ready =
                host.up_at.saturating_add(3) <= self.now || host.up_at < self.now + 10;
            if host.up_at.saturating_add(3) <= self.now || host.boots == 0 {
                host.node.boot = host.boot();
            }
        }
        for pod in &mut self.pods {
            if pod
                .gone_at
                .take_if(|gone_at| *gone_at <= self.now)
                .is_some()
            {
                pod.host = None;
                pod.generation += 1;
            }
            let target = pod
                .pinned_to
                .unwrap_or_else(|| self.random.random_range(3..self.hosts.len()));
            let may_schedule = pod.ignores_cordon || !self.hosts[target].node.is_cordoned;
            if pod.host.is_none() && may_schedule {
                pod.host = Some(target);
                pod.ready_at = self.now + self.random.random_range(1..100);
            }
        }
    }

    /// Runs until `is_over`, and checks the invariants in every second.
    fn run_until(&mut self, has_faults: bool, is_over: impl Fn(&Model) -> bool) {
        let deadline = self.now + MAX_SECONDS;
        while !is_over(self) {
            assert!(self.now < deadline, "{:?}", self.plan);
            self.now += 1;
            self.run_cluster();
            if has_faults {
                self.inject_faults();
            }
            let observed = self.observe();
            for action in self
                .engine
                .step(&mut self.plan, &observed, Duration::from_secs(self.now))
            {
                if !has_faults || self.random.random_ratio(4, 5) {
                    self.perform(action);
                }
            }

            assert!(
                QUORUM_APPS.iter().all(|app| self.ready_pods(app) >= 2)
                    && [WEB, AGENT].iter().all(|app| self.ready_pods(app) >= 1)
            );
            let down = (0..self.hosts.len())
                .filter(|index| !self.is_up(*index))
                .count();
            assert!(down <= self.plan.settings.max_parallel_nodes.unwrap_or(20) as usize);
        }
    }

    fn cordoned(&self) -> BTreeSet<usize> {
        (0..self.hosts.len())
            .filter(|index| self.hosts[*index].node.is_cordoned)
            .collect()
    }

    fn boots(&self) -> Vec<u32> {
        self.hosts.iter().map(|host| host.boots).collect()
    }
}

fn has_ended(model: &Model) -> bool {
    model.plan.state != State::Running
}

#[test]
fn every_machine_reboots_once_and_no_quorum_budget_or_service_is_lost() {
    for seed in 0..SEEDS {
        let mut model = Model::new(seed, 5, Operation::Reboot, SETTINGS);
        model.hosts[0].node.is_cordoned = true;
        model.run_until(true, has_ended);

        assert_eq!(model.plan.state, State::Done, "seed {seed}");
        assert_eq!(model.boots(), [1; 8], "seed {seed}");
        assert_eq!(model.cordoned(), [0].into(), "an operator's cordon stays");
    }
}

#[test]
fn the_plan_stops_at_a_machine_that_does_not_return() {
    let mut model = Model::new(1, 5, Operation::Reboot, SETTINGS);
    model.hosts[3].never_returns = true;
    model.run_until(false, has_ended);
    assert!(
        model
            .plan
            .summary()
            .contains("stopped at node/m003: still restarting"),
        "{}",
        model.plan.summary()
    );

    // The machine is uncordoned when it does return, but the others wait for the operator.
    model.hosts[3].up_at = model.now + 1000;
    model.run_until(false, |model| !model.plan.has_active_machines());
    assert_eq!(model.boots(), [1, 1, 1, 1, 0, 0, 0, 0]);
    assert!(model.cordoned().is_empty() && !model.plan.is_finished());
}

#[test]
fn a_failed_hook_stops_the_plan_until_it_is_resumed() {
    let mut model = Model::new(1, 5, Operation::Reboot, SETTINGS);
    model.hosts[0].hook = Some(RebootProgress::Failed("the hook failed".to_owned()));
    model.run_until(false, |model| {
        has_ended(model) && !model.plan.has_active_machines()
    });
    assert!(model.plan.summary().contains("the hook failed"));
    assert!(model.cordoned().is_empty() && model.boots() == [0; 8]);

    model.hosts[0].hook = None;
    model.plan.state = State::Running;
    model.plan.attempt += 1;
    model.run_until(false, has_ended);
    assert_eq!(model.boots(), [1; 8]);
}

#[test]
fn a_machine_stays_cordoned_until_its_overdue_hook_ends() {
    let mut model = Model::new(1, 5, Operation::Reboot, SETTINGS);
    model.hosts[0].hook = Some(RebootProgress::RunningHook);
    model.run_until(false, has_ended);
    let later = model.now + 600;
    model.run_until(false, |model| model.now >= later);
    assert_eq!(model.cordoned(), [0].into());

    model.hosts[0].reboot.progress = RebootProgress::Prepared;
    model.run_until(false, |model| !model.plan.has_active_machines());
    assert!(model.cordoned().is_empty());
    assert_eq!(model.hosts[0].boots, 0);
}

#[test]
fn a_machine_that_is_uncordoned_at_any_time_is_drained_again() {
    for seed in 0..SEEDS {
        let mut model = Model::new(seed, 5, Operation::Reboot, SETTINGS);
        let phase = [Phase::RunningHook, Phase::Restarting][seed as usize % 2];
        model.run_until(false, |model| model.plan.machines[3].phase == phase);
        model.perform(Action::Uncordon("m003".to_owned()));
        model.run_until(false, has_ended);
        assert_eq!(model.boots(), [1; 8], "seed {seed}");
    }
}

#[test]
fn a_service_survives_replacements_that_ignore_the_cordon() {
    for seed in 0..SEEDS {
        let mut model = Model::new(seed, 5, Operation::Reboot, SETTINGS);
        for pod in model.pods.iter_mut().filter(|pod| pod.app == WEB) {
            pod.pinned_to = pod.host;
            pod.ignores_cordon = true;
        }
        model.run_until(false, has_ended);
        assert_eq!(model.boots(), [1; 8], "seed {seed}");
    }
}

#[test]
fn a_cancelled_plan_reboots_nothing_more_and_leaves_no_cordon() {
    for seed in 0..SEEDS {
        let mut model = Model::new(seed, 5, Operation::Reboot, SETTINGS);
        model.run_until(true, |model| model.now >= seed * 15 || has_ended(model));
        let boots = model.boots();
        model.plan.state = State::Cancelled;
        model.run_until(true, |model| model.plan.is_finished());
        assert!(
            model.boots() == boots && model.cordoned().is_empty(),
            "seed {seed}"
        );
    }
}

#[test]
fn no_machine_begins_after_the_window_has_closed() {
    let mut model = Model::new(1, 5, Operation::Reboot, SETTINGS);
    model.run_until(false, |model| model.plan.has_active_machines());
    model.plan.is_automatic = true;
    model.run_until(false, has_ended);
    assert_eq!(model.boots(), [1, 0, 0, 0, 0, 0, 0, 0]);
    assert!(model.plan.is_finished() && model.cordoned().is_empty());
}

#[test]
fn an_upgrade_of_200_nodes_takes_fifteen_rounds() {
    const ROUND_SECONDS: u64 = 25;

    let settings = Settings {
        max_parallel_nodes: None,
        ..SETTINGS
    };
    let mut model = Model::new(1, 200, Operation::Upgrade, settings);
    model.run_until(false, has_ended);
    assert!(model.hosts.iter().all(|host| host.boots == 1));
    assert!(model.now <= 15 * ROUND_SECONDS, "{} s", model.now);
}

#[test]
fn a_reboot_needs_a_quorum_and_an_api_on_the_other_machines() {
    for (servers, down, is_allowed) in [
        ("abc", "a", true),
        ("abw", "a", true),
        ("abcde", "ab", true),
        ("a", "a", false),
        ("ab", "a", false),
        ("abc", "ab", false),
        ("awx", "a", false),
    ] {
        let state = |name: char| ServerState {
            name: name.to_string(),
            is_voter: true,
            is_witness: name >= 'w',
            ..ServerState::default()
        };
        let states: Vec<ServerState> = servers.chars().map(state).collect();
        let machine = Machine::new(
            down.chars()
                .map(|name| Process::Server(name.to_string()))
                .collect(),
        );
        assert_eq!(
            check_quorum(Operation::Reboot, &machine, &states).is_ok(),
            is_allowed,
            "{servers} {down}"
        );
    }
}

/// Predicts the drain of node `n1`, for an application with a Service and pods on `nodes`.
fn forecast_of(
    nodes: &[&str],
    fate: Fate,
    disruptions_allowed: Option<usize>,
    can_move: bool,
) -> Forecast {
    let mut workloads = Workloads::default();
    for (index, node) in nodes.iter().enumerate() {
        workloads.add_pod(Pod {
            fate,
            ..pod(WEB, &index.to_string(), node)
        });
    }
    let namespace = workloads.namespaces.get_mut("default").unwrap();
    namespace.services.push(service(WEB));
    namespace
        .budgets
        .extend(disruptions_allowed.map(|allowed| budget(WEB, allowed)));
    forecast(&workloads, &workloads.by_node()["n1"], false, |_| can_move)
}

#[test]
fn the_forecast_names_endless_drains_and_outages() {
    use Fate::{Lost, Replaced, Stays};

    for (nodes, fate, allowed, can_move, obstacle, has_outage) in [
        (&["n1", "n2"][..], Replaced, Some(1), false, None, false),
        (&["n1", "n1"], Replaced, Some(1), true, None, false),
        (&["n1"], Replaced, None, true, None, true),
        (&["n1"], Stays, None, true, None, true),
        (
            &["n1", "n2"],
            Lost,
            None,
            true,
            Some("no controller"),
            false,
        ),
        (
            &["n1", "n2"],
            Replaced,
            Some(0),
            true,
            Some("allows no disruption"),
            false,
        ),
        (
            &["n1", "n2"],
            Stays,
            Some(0),
            true,
            Some("allows no disruption"),
            false,
        ),
        (
            &["n1", "n1", "n2"],
            Replaced,
            Some(1),
            false,
            Some("fit no other node"),
            false,
        ),
        (
            &["n1", "n1"],
            Replaced,
            None,
            false,
            Some("no other pod of Service"),
            true,
        ),
    ] {
        let found = forecast_of(nodes, fate, allowed, can_move);
        let is_expected = match (&found.obstacles[..], obstacle) {
            ([found], Some(expected)) => found.contains(expected),
            (found, expected) => found.is_empty() && expected.is_none(),
        };
        assert!(
            is_expected && found.outages.is_empty() != has_outage,
            "{nodes:?} {fate:?}: {found:?}"
        );
    }
}
