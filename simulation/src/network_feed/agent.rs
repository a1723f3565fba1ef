//! A node's agent: the real `Feed` and `PolicyEnforcer`, a minimal worker for each pod, and a kernel that records its rules.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tokio::task::spawn_local;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use trireme_agent::portable::{Feed, PolicyEnforcer, PolicyRules, Snapshots, policy_rules};
use trireme_client::{Change, Client, Informer, InformerOptions, PatchType};
use trireme_model::kinds::POD;
use trireme_model::typed::Typed;

use super::World;
use super::workload::{Number, number_of, pod_address};
use crate::scenarios::api::POLL_INTERVAL;
use crate::sim::Exit;

/// A write to the kernel takes up to this long, so that updates of the feed arrive during it.
const MAX_WRITE_TIME: Duration = Duration::from_millis(20);
const WRITE_FAILURE_PROBABILITY: f64 = 0.01;

/// The state of a node. It outlives the agent's process.
pub struct Node {
    pub name: &'static str,
    pub kernel: RefCell<PolicyRules>,
    /// The pods whose containers have started.
    pub running: RefCell<BTreeSet<Number>>,
    /// The outputs of the latest agent's feed.
    pub snapshots: RefCell<Option<Snapshots>>,
    checkpoints: RefCell<BTreeMap<Number, Pod>>,
}

impl Node {
    pub fn new(name: &'static str) -> Node {
        Node {
            name,
            kernel: RefCell::default(),
            running: RefCell::default(),
            snapshots: RefCell::default(),
            checkpoints: RefCell::default(),
        }
    }
}

struct Agent {
    world: Rc<World>,
    node: Rc<Node>,
    client: Client,
    enforcer: PolicyEnforcer,
}

/// Runs an agent's process until the simulator kills it.
pub async fn run(world: Rc<World>, node: Rc<Node>) -> Exit {
    let checkpoints = node.checkpoints.borrow().clone();
    let checkpointed = checkpoints
        .iter()
        .map(|(number, pod)| (pod, Some(pod_address(*number).into())));
    let enforcer = PolicyEnforcer::new(checkpointed);

    // With its own client, the feed often uses another server than the watch of the pods, as it can during a failover. A
    // pod can then arrive before that server has the pod's policies.
    let (feed, snapshots) = Feed::new(world.credentials.client("feed")?, enforcer.requests());
    node.snapshots.replace(Some(snapshots.clone()));
    spawn_local(feed.run());

    let agent = Rc::new(Agent {
        client: world.credentials.client("kubelet")?,
        world,
        node,
        enforcer,
    });
    let enforcing = agent
        .enforcer
        .enforce(snapshots.policies, |policies, pods| {
            agent.write_rules(policy_rules(&policies, &pods))
        });
    tokio::select! {
        () = enforcing => Err("the policy enforcer has stopped".into()),
        result = agent.follow_pods() => Ok(result?),
    }
}

impl Agent {
    async fn write_rules(&self, rules: PolicyRules) -> io::Result<()> {
        sleep(rand::random_range(Duration::ZERO..MAX_WRITE_TIME)).await;
        if rand::random_bool(WRITE_FAILURE_PROBABILITY) {
            return Err(io::Error::other("injected failure"));
        }

        self.node.kernel.replace(rules);
        for pod in self.node.running.borrow().iter() {
            self.check_isolation(*pod, "a running pod stays isolated");
        }
        Ok(())
    }

    fn check_isolation(&self, pod: Number, property: &str) {
        let mut expectations = self.world.expectations.borrow_mut();
        if let Err(error) = expectations.check(pod, &self.node.kernel.borrow()) {
            let node = self.node.name;
            let violation = format_args!("{property}: {error} on {node}");
            self.world.record.violation(violation);
        }
    }

    /// Keeps one worker for each pod that is bound to the node.
    async fn follow_pods(self: &Rc<Self>) -> Result<()> {
        let options = InformerOptions {
            field_selector: format!("spec.nodeName={}", self.node.name),
            ..InformerOptions::default()
        };
        let (_informer, mut changes) = Informer::start(self.client.clone(), POD, options);
        let mut workers = BTreeMap::new();

        while let Some(change) = changes.recv().await {
            match change {
                Change::Upsert(object) => {
                    let number = number_of(&object)?;
                    let pod = self.update_pod(number, object)?;
                    workers.entry(number).or_insert_with(|| {
                        AbortOnDropHandle::new(spawn_local(self.clone().start_pod(number, pod)))
                    });
                }
                Change::Delete(object) => {
                    let number = number_of(&object)?;
                    workers.remove(&number);
                    self.remove_pod(number);
                }
                // A checkpointed pod without a worker was deleted while no agent was running.
                Change::Progress { .. } => {
                    let mut deleted =
                        Vec::from_iter(self.node.checkpoints.borrow().keys().copied());
                    deleted.retain(|number| !workers.contains_key(number));
                    for number in deleted {
                        self.remove_pod(number);
                    }
                }
            }
        }
        anyhow::bail!("the informer of the pods has stopped")
    }

    fn update_pod(&self, number: Number, object: Value) -> Result<Pod> {
        let pod = Pod::read(object)?;
        self.node
            .checkpoints
            .borrow_mut()
            .insert(number, pod.clone());
        self.enforcer
            .update_pod(&pod, Some(pod_address(number).into()));
        Ok(pod)
    }

    fn remove_pod(&self, number: Number) {
        self.node.running.borrow_mut().remove(&number);
        let removed = self.node.checkpoints.borrow_mut().remove(&number);
        if let Some(uid) = removed.and_then(|pod| pod.metadata.uid) {
            self.enforcer.remove_pod(&uid);
        }
    }

    /// Starts a pod once its policies are enforced, and then reports its IP.
    async fn start_pod(self: Rc<Self>, number: Number, pod: Pod) {
        while self.enforcer.wait_until_enforced(&pod).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
        self.check_isolation(number, "a pod is isolated before it starts");

        let namespace = pod.metadata.namespace.unwrap_or_default();
        let name = pod.metadata.name.unwrap_or_default();
        if self.node.running.borrow_mut().insert(number) {
            let world = &self.world;
            world.started_pods.set(world.started_pods.get() + 1);
            world
                .record
                .note(self.node.name, format_args!("starts {name}"));
        }

        let address = pod_address(number).to_string();
        let patch = json!({"status": {"podIP": address, "podIPs": [{"ip": address}]}});
        let client = &self.client;
        let report = || client.patch(POD, &namespace, &name, "status", PatchType::Merge, &patch);
        while let Err(error) = report().await {
            let message = format_args!("failed to report the IP of {name}: {error}");
            self.world.record.note(self.node.name, message);
            sleep(POLL_INTERVAL).await;
        }
    }
}
