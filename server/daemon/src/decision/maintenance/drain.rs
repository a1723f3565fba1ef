//! Decides which pods of a draining machine to evict, and predicts which drains cannot finish.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use trireme_model::selector::LabelSelector;
use trireme_model::{meta, mirror_pod};

use super::is_ready;

/// The effect of a drain on a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Its controller replaces it after the eviction.
    Replaced,
    /// Nothing replaces it, so only a forced drain evicts it.
    Lost,
    /// It belongs to its node, and is down during the reboot.
    Stays,
}

/// A pod that has not finished.
#[derive(Clone, Debug)]
pub struct Pod {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub node: String,
    pub labels: BTreeMap<String, String>,
    pub fate: Fate,
    pub is_ready: bool,
    pub is_terminating: bool,
}

impl Pod {
    /// Returns `None` for a pod that has finished.
    pub fn read(object: &Value) -> Option<Pod> {
        let phase = &object["status"]["phase"];
        if phase == "Succeeded" || phase == "Failed" {
            return None;
        }
        let fate = match meta::controller_of(object) {
            _ if mirror_pod::is_mirror(object) => Fate::Stays,
            Some(owner) if owner["kind"] == "DaemonSet" => Fate::Stays,
            Some(_) => Fate::Replaced,
            None => Fate::Lost,
        };
        let is_terminating = meta::deletion_timestamp(object).is_some();
        Some(Pod {
            namespace: meta::namespace(object).to_owned(),
            name: meta::name(object).to_owned(),
            uid: meta::uid(object).to_owned(),
            node: object["spec"]["nodeName"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
            labels: meta::labels(object),
            fate,
            is_ready: is_ready(object) && !is_terminating,
            is_terminating,
        })
    }

    fn may_be_evicted(&self) -> bool {
        self.fate != Fate::Stays && !self.is_terminating
    }

    pub fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

/// A PodDisruptionBudget.
#[derive(Clone, Debug)]
pub struct Budget {
    pub name: String,
    pub selector: LabelSelector,
    pub disruptions_allowed: usize,
    /// True if a pod that is not ready can be evicted regardless of `disruptions_allowed`.
    pub allows_unready: bool,
}

impl Budget {
    pub fn read(object: &Value) -> Option<Budget> {
        let selector = Some(&object["spec"]["selector"]).filter(|selector| !selector.is_null())?;
        let number = |field: &str| object["status"][field].as_u64().unwrap_or(0);
        let is_met =
            number("desiredHealthy") > 0 && number("currentHealthy") >= number("desiredHealthy");
        Some(Budget {
            name: meta::name(object).to_owned(),
            selector: LabelSelector::from_json(selector).ok()?,
            disruptions_allowed: usize::try_from(number("disruptionsAllowed")).ok()?,
            allows_unready: is_met || object["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow",
        })
    }
}

/// A Service that selects pods.
#[derive(Clone, Debug)]
pub struct Service {
    pub name: String,
    pub selector: BTreeMap<String, String>,
}

impl Service {
    pub fn read(object: &Value) -> Option<Service> {
        let selector: BTreeMap<String, String> =
            serde_json::from_value(object["spec"]["selector"].clone()).ok()?;
        let name = meta::name(object).to_owned();
        (!selector.is_empty()).then_some(Service { name, selector })
    }

    pub fn selects(&self, pod: &Pod) -> bool {
        self.selector
            .iter()
            .all(|(key, value)| pod.labels.get(key) == Some(value))
    }
}

/// The objects of one namespace that a drain depends on.
#[derive(Clone, Debug, Default)]
pub struct Namespace {
    /// By UID: the pods of the machines in question, and all pods of their Services.
    pub pods: BTreeMap<String, Pod>,
    pub budgets: Vec<Budget>,
    pub services: Vec<Service>,
}

impl Namespace {
    fn budgets_of<'a>(&'a self, pod: &'a Pod) -> impl Iterator<Item = &'a Budget> {
        self.budgets
            .iter()
            .filter(|budget| budget.selector.matches(&pod.labels))
    }

    fn services_of<'a>(&'a self, pod: &'a Pod) -> impl Iterator<Item = &'a Service> {
        self.services.iter().filter(|service| service.selects(pod))
    }
}

#[derive(Clone, Debug, Default)]
pub struct Workloads {
    pub namespaces: BTreeMap<String, Namespace>,
}

impl Workloads {
    pub fn add_pod(&mut self, pod: Pod) {
        let namespace = self.namespaces.entry(pod.namespace.clone()).or_default();
        namespace.pods.insert(pod.uid.clone(), pod);
    }

    /// Returns the pods of each node.
    pub fn by_node(&self) -> BTreeMap<&str, Vec<&Pod>> {
        let mut by_node: BTreeMap<&str, Vec<&Pod>> = BTreeMap::new();
        for pod in self
            .namespaces
            .values()
            .flat_map(|namespace| namespace.pods.values())
        {
            by_node.entry(&pod.node).or_default().push(pod);
        }
        by_node
    }
}

/// One round of evictions for all active machines, in the plan's order.
///
/// A machine touches a budget or a Service only after the earlier machines are through with it. Two machines could otherwise
/// each use up what the other needs, and wait for each other.
pub struct Round<'a> {
    workloads: &'a Workloads,
    /// The namespaces and names of the budgets and of the Services that earlier machines still need.
    claimed_budgets: BTreeSet<(&'a str, &'a str)>,
    claimed_services: BTreeSet<(&'a str, &'a str)>,
    /// The UIDs of the pods that go down, although they may still be reported as ready.
    going_down: BTreeSet<&'a str>,
    pub evictions: Vec<&'a Pod>,
}

/// The rules of one machine's drain.
#[derive(Clone, Copy)]
pub struct Rules<'a> {
    /// The pods that were on the machine when the drain began. A later one has ignored the cordon, and stays.
    pub first_pods: &'a BTreeSet<String>,
    pub evicts_lost_pods: bool,
    pub evicts_last_ready_pods: bool,
}

impl<'a> Round<'a> {
    pub fn new(workloads: &'a Workloads) -> Round<'a> {
        Round {
            workloads,
            claimed_budgets: BTreeSet::new(),
            claimed_services: BTreeSet::new(),
            going_down: BTreeSet::new(),
            evictions: Vec::new(),
        }
    }

    fn namespace(&self, pod: &Pod) -> &'a Namespace {
        &self.workloads.namespaces[&pod.namespace]
    }

    /// Keeps all Services from relying on these pods.
    pub fn mark_going_down(&mut self, pods: &[&'a Pod]) {
        self.going_down
            .extend(pods.iter().map(|pod| pod.uid.as_str()));
    }

    /// Keeps later machines from the budgets of the pods that stay on a machine.
    pub fn claim_for_staying(&mut self, pods: &[&'a Pod]) {
        for pod in pods {
            self.claim_budgets(pod);
        }
    }

    /// Keeps later machines from the budgets and Services of the pods that a machine has yet to evict.
    pub fn claim(&mut self, pods: &[&'a Pod]) {
        for pod in pods.iter().filter(|pod| pod.may_be_evicted()) {
            self.claim_budgets(pod);
            for service in self.namespace(pod).services_of(pod) {
                self.claimed_services
                    .insert((&pod.namespace, &service.name));
            }
        }
    }

    fn claim_budgets(&mut self, pod: &'a Pod) {
        for budget in self.namespace(pod).budgets_of(pod) {
            self.claimed_budgets.insert((&pod.namespace, &budget.name));
        }
    }

    /// Chooses the evictions of one machine. Returns what its drain waits for, unless it is complete.
    pub fn drain(&mut self, pods: &[&'a Pod], rules: Rules<'_>) -> Result<(), String> {
        let stays = |pod: &&Pod| pod.fate == Fate::Stays || !rules.first_pods.contains(&pod.uid);
        let (staying, leaving): (Vec<&Pod>, Vec<&Pod>) = pods.iter().copied().partition(stays);
        self.mark_going_down(&staying);

        let mut obstacles = Vec::new();
        let mut used: BTreeMap<(&str, &str), usize> = BTreeMap::new();
        for pod in leaving.iter().filter(|pod| !pod.is_terminating) {
            match self
                .check_eviction(pod, rules)
                .and_then(|()| self.use_budgets(pod, &mut used))
            {
                Ok(()) => {
                    self.going_down.insert(&pod.uid);
                    self.evictions.push(pod);
                }
                Err(obstacle) => obstacles.push(obstacle),
            }
        }
        obstacles.extend(
            leaving
                .iter()
                .map(|pod| format!("pod {} has not terminated", pod.key())),
        );
        for pod in staying.iter().filter(|pod| pod.is_ready) {
            obstacles.extend(self.use_budgets(pod, &mut used).err());
            if !rules.evicts_last_ready_pods {
                obstacles.extend(self.check_services_elsewhere(pod, pods).err());
            }
        }

        self.claim(&leaving);
        self.claim_for_staying(&staying);
        obstacles.into_iter().next().map_or(Ok(()), Err)
    }

    /// Counts a pod against its budgets. The API server enforces them too, but only for evictions.
    fn use_budgets(
        &self,
        pod: &'a Pod,
        used: &mut BTreeMap<(&'a str, &'a str), usize>,
    ) -> Result<(), String> {
        for budget in self.namespace(pod).budgets_of(pod) {
            let key = (pod.namespace.as_str(), budget.name.as_str());
            let count = used.entry(key).or_default();
            *count += usize::from(pod.is_ready);
            if self.claimed_budgets.contains(&key)
                || *count > budget.disruptions_allowed && pod.is_ready
            {
                return Err(format!(
                    "PodDisruptionBudget {} does not allow the loss of pod {} yet",
                    budget.name,
                    pod.key()
                ));
            }
        }
        Ok(())
    }

    /// Fails if a Service of a pod that stays on its machine has pods on other machines, and none of them is ready.
    fn check_services_elsewhere(&self, pod: &'a Pod, local: &[&Pod]) -> Result<(), String> {
        let namespace = self.namespace(pod);
        for service in namespace.services_of(pod) {
            let selected = namespace
                .pods
                .values()
                .filter(|other| service.selects(other));
            if self.lacks_ready_pod(selected.filter(|other| is_elsewhere(other, local))) {
                return Err(needed_by(service, pod));
            }
        }
        Ok(())
    }

    /// Returns true if there are `pods`, and none of them stays ready.
    fn lacks_ready_pod(&self, pods: impl Iterator<Item = &'a Pod>) -> bool {
        let mut pods = pods.peekable();
        pods.peek().is_some()
            && !pods.any(|pod| pod.is_ready && !self.going_down.contains(pod.uid.as_str()))
    }

    fn check_eviction(&self, pod: &'a Pod, rules: Rules<'_>) -> Result<(), String> {
        if pod.fate == Fate::Lost && !rules.evicts_lost_pods {
            return Err(no_controller(pod));
        }
        let namespace = self.namespace(pod);
        for service in namespace.services_of(pod).filter(|_| pod.is_ready) {
            let others = namespace
                .pods
                .values()
                .filter(|other| other.uid != pod.uid && service.selects(other));
            let is_last_ready = self.lacks_ready_pod(others);
            let is_claimed = self
                .claimed_services
                .contains(&(pod.namespace.as_str(), service.name.as_str()));
            if is_claimed || is_last_ready && !rules.evicts_last_ready_pods {
                return Err(needed_by(service, pod));
            }
        }
        Ok(())
    }
}

fn is_elsewhere(pod: &Pod, local: &[&Pod]) -> bool {
    local.iter().all(|own| own.node != pod.node)
}

fn needed_by(service: &Service, pod: &Pod) -> String {
    format!(
        "Service {} needs pod {} until another of its pods is ready",
        service.name,
        pod.key()
    )
}

fn no_controller(pod: &Pod) -> String {
    format!(
        "pod {} has no controller that would replace it; delete it, or use --force",
        pod.key()
    )
}

/// The predicted problems of one machine's drain.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// The reasons why the drain would never finish.
    pub obstacles: Vec<String>,
    /// The Services that would lose all their ready endpoints, as `namespace/name`.
    pub outages: Vec<String>,
}

/// Predicts the drain of the machine with `pods`. `can_move` returns true if a pod's replacement fits another machine.
pub fn forecast(
    workloads: &Workloads,
    pods: &[&Pod],
    force: bool,
    mut can_move: impl FnMut(&Pod) -> bool,
) -> Forecast {
    let mut forecast = Forecast::default();
    let mut by_namespace: BTreeMap<&str, Vec<&Pod>> = BTreeMap::new();
    for pod in pods.iter().filter(|pod| !pod.is_terminating) {
        by_namespace.entry(&pod.namespace).or_default().push(pod);
    }
    let mut is_stuck = |pod: &Pod| pod.fate != Fate::Replaced || !can_move(pod);

    for (name, pods) in by_namespace {
        let namespace = &workloads.namespaces[name];
        for pod in pods.iter().filter(|pod| pod.fate != Fate::Stays) {
            if pod.fate == Fate::Lost && !force {
                forecast.obstacles.push(no_controller(pod));
            }
            if namespace.budgets_of(pod).count() > 1 {
                forecast.obstacles.push(format!(
                    "pod {} has several PodDisruptionBudgets, so it cannot be evicted",
                    pod.key()
                ));
            }
        }
        for budget in &namespace.budgets {
            let obstacle = budget_obstacle(budget, &pods, &mut is_stuck);
            forecast.obstacles.extend(
                obstacle.map(|obstacle| {
                    format!("PodDisruptionBudget {name}/{} {obstacle}", budget.name)
                }),
            );
        }

        for service in &namespace.services {
            let local: Vec<&Pod> = pods
                .iter()
                .copied()
                .filter(|pod| pod.is_ready && service.selects(pod))
                .collect();
            let all = namespace
                .pods
                .values()
                .filter(|pod| !pod.is_terminating && service.selects(pod));
            if local.is_empty() || all.clone().filter(|pod| pod.is_ready).count() > local.len() {
                continue;
            }
            // Several pods can move one after the other.
            if local.len() == 1 || local.iter().any(|pod| is_stuck(pod)) {
                forecast.outages.push(format!("{name}/{}", service.name));
                let is_evicted = local.iter().any(|pod| pod.fate != Fate::Stays);
                let waits = all.clone().any(|pod| is_elsewhere(pod, &pods))
                    || is_evicted && all.count() > 1;
                if waits && !force {
                    forecast.obstacles.push(format!(
                        "no other pod of Service {name}/{} would become ready before the last goes down; use --force",
                        service.name
                    ));
                }
            }
        }
    }
    forecast
}

fn budget_obstacle(
    budget: &Budget,
    pods: &[&Pod],
    is_stuck: &mut impl FnMut(&Pod) -> bool,
) -> Option<String> {
    let covered = pods
        .iter()
        .copied()
        .filter(|pod| budget.selector.matches(&pod.labels));
    let (ready, unready): (Vec<&Pod>, Vec<&Pod>) = covered.partition(|pod| pod.is_ready);
    let allowed = budget.disruptions_allowed;
    let holds_unready = !budget.allows_unready && unready.iter().any(|pod| pod.fate != Fate::Stays);
    if allowed == 0 && (holds_unready || !ready.is_empty()) {
        return Some("allows no disruption".to_owned());
    }
    let exhausts_budget =
        ready.len() > allowed && ready.iter().filter(|pod| is_stuck(pod)).count() >= allowed;
    exhausts_budget.then(|| {
        format!(
            "allows the loss of {allowed} of the {} pods here, and they fit no other node",
            ready.len()
        )
    })
}
