//! Starts the hollow nodes, and makes some of them join and fail during the rollout.

use std::sync::Arc;

use anyhow::anyhow;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::agent_node::AgentNode;
use super::client::Client;
use super::hollow_node::{self, HollowNode};
use super::objects::Profile;
use super::progress::Progress;
use super::rest_node::{RestNode, Watches};
use super::system::System;
use super::thread::RuntimeThread;
use super::wire::Encoding;
use super::{NodesWatch, Options};

/// Number of nodes that start at the same time. A node can wait 600 ms for its first update of the network feed.
const START_CONCURRENCY: usize = 64;
/// One in this many nodes joins during the rollout.
const NODES_PER_JOIN: u32 = 100;
const NODE_GROUP: &str = "system:nodes";

/// The number of nodes with each lifecycle. Nodes are numbered in the order of these fields.
#[derive(Clone, Copy)]
pub struct NodeCounts {
    pub stable: u32,
    pub joining: u32,
    /// These nodes are in addition to `--nodes`. They are unschedulable, so that their failure replaces no pod.
    pub failing: u32,
}

#[derive(Clone, Copy)]
enum Lifecycle {
    Stable,
    Joins { started_pods: u32 },
    Fails { started_pods: u32 },
}

impl NodeCounts {
    pub fn new(options: &Options) -> NodeCounts {
        let failing = match options.profile() {
            Profile::Realistic => (options.nodes / NODES_PER_JOIN).max(1),
            Profile::Minimal => 0,
        };
        // The rollout cannot begin without a stable node.
        let joining = failing.min(options.nodes - 1);
        NodeCounts {
            stable: options.nodes - joining,
            joining,
            failing,
        }
    }

    pub fn total(self) -> u32 {
        self.stable + self.joining + self.failing
    }

    /// Returns the number of deriving nodes.
    pub fn deriving(self, system: &System, options: &Options) -> u32 {
        match system.is_trireme() && options.nodes_watch == NodesWatch::Agent {
            true => options.deriving_nodes.min(self.stable),
            false => 0,
        }
    }

    pub fn failing_names(self) -> impl Iterator<Item = String> {
        (self.stable + self.joining..self.total()).map(hollow_node::name)
    }

    /// Spreads the joins and the failures over the first half of the rollout.
    fn lifecycle(self, number: u32, pods: u32) -> Lifecycle {
        let Some(index) = number.checked_sub(self.stable) else {
            return Lifecycle::Stable;
        };
        let threshold = |index: u32| 1 + index * (pods / 2) / self.failing;
        match index.checked_sub(self.joining) {
            None => Lifecycle::Joins {
                started_pods: threshold(index),
            },
            Some(index) => Lifecycle::Fails {
                started_pods: threshold(index),
            },
        }
    }
}

enum AnyNode {
    Agent(AgentNode),
    Rest(RestNode),
}

impl AnyNode {
    /// Returns when the node fails, as planned or with a permanent error.
    async fn run(
        self,
        lifecycle: Lifecycle,
        progress: Arc<Progress>,
        starting: Arc<Semaphore>,
    ) -> anyhow::Result<()> {
        if let Lifecycle::Joins { started_pods } = lifecycle {
            progress.started_pods.wait_for(started_pods).await;
        }

        let permit = starting.acquire().await?;
        let on_started = || {
            drop(permit);
            progress.started_nodes.increment();
        };
        let running = async {
            match self {
                AnyNode::Agent(node) => node.run(&progress, on_started).await,
                AnyNode::Rest(node) => node.run(&progress, on_started).await,
            }
        };

        let Lifecycle::Fails { started_pods } = lifecycle else {
            return running.await;
        };
        tokio::select! {
            result = running => result,
            () = progress.started_pods.wait_for(started_pods) => Ok(()),
        }
    }
}

/// The running hollow nodes. They stop when this is dropped.
pub struct Nodes {
    tasks: JoinSet<anyhow::Result<()>>,
    /// The connections of the REST nodes that do not fail.
    pub rest_clients: Vec<Arc<Client>>,
    /// Deriving nodes have their own thread, so that they and the other nodes do not wait for each other.
    deriving_thread: RuntimeThread,
}

impl Nodes {
    pub fn start(
        system: &System,
        options: &Options,
        progress: &Arc<Progress>,
    ) -> anyhow::Result<Nodes> {
        let counts = NodeCounts::new(options);
        let deriving = counts.deriving(system, options);
        let starting = Arc::new(Semaphore::new(START_CONCURRENCY));
        let mut nodes = Nodes {
            tasks: JoinSet::new(),
            rest_clients: Vec::new(),
            deriving_thread: RuntimeThread::start()?,
        };

        for number in 0..counts.total() {
            let lifecycle = counts.lifecycle(number, options.pods);
            let will_fail = matches!(lifecycle, Lifecycle::Fails { .. });
            let node = HollowNode {
                number,
                name: hollow_node::name(number),
                is_unschedulable: will_fail,
                has_kubelet_lease: options.kubelet_leases || !system.is_trireme(),
            };
            // This selects exactly `deriving` of the stable nodes, at even distances.
            let is_deriving =
                number < counts.stable && number * deriving % counts.stable < deriving;
            let node = build(system, options, node, is_deriving)?;
            if let AnyNode::Rest(node) = &node
                && !will_fail
            {
                nodes.rest_clients.extend(node.clients().cloned());
            }

            let running = node.run(lifecycle, progress.clone(), starting.clone());
            match is_deriving {
                true => nodes
                    .tasks
                    .spawn_on(running, &nodes.deriving_thread.runtime),
                false => nodes.tasks.spawn(running),
            };
        }
        Ok(nodes)
    }

    /// Waits until a node stops unexpectedly.
    pub async fn first_error(&mut self) -> anyhow::Error {
        loop {
            match self.tasks.join_next().await {
                Some(Ok(Ok(()))) => {}
                Some(Ok(Err(error))) => return error.context("a hollow node stopped"),
                Some(Err(panic)) => return panic.into(),
                None => return anyhow!("all hollow nodes have stopped"),
            }
        }
    }
}

fn build(
    system: &System,
    options: &Options,
    node: HollowNode,
    is_deriving: bool,
) -> anyhow::Result<AnyNode> {
    let user = format!("system:node:{}", node.name);
    let number = node.number as usize;
    if system.is_trireme() && options.nodes_watch == NodesWatch::Agent {
        let credential = system.credential(&user, Some(NODE_GROUP))?;
        return Ok(AnyNode::Agent(AgentNode {
            node,
            config: system.agent_config(&credential, number)?,
            credential,
            is_deriving,
        }));
    }

    let encoding = match options.nodes_watch {
        NodesWatch::Agent => Encoding::Protobuf,
        NodesWatch::Rest | NodesWatch::OwnPods => Encoding::Json,
    };
    let connect = |user, group| system.client(user, group, number, encoding).map(Arc::new);
    let kube_proxy = || connect("system:kube-proxy", None);
    let watches = match options.nodes_watch {
        NodesWatch::Agent => Watches::KubeletAndKubeProxy {
            kube_proxy: kube_proxy()?,
        },
        NodesWatch::Rest => Watches::Services {
            kube_proxy: kube_proxy()?,
        },
        NodesWatch::OwnPods => Watches::None,
    };
    Ok(AnyNode::Rest(RestNode {
        node,
        client: connect(&user, Some(NODE_GROUP))?,
        watches,
        profile: options.profile(),
    }))
}
