//! A simulated node: the agent's informers and heartbeat, and a worker for each pod.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node as NodeObject, Pod};
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_local;
use tokio_util::sync::CancellationToken;
use trireme_client::{Change, Client, Informer, InformerOptions, PatchType};
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_model::typed::Typed;
use trireme_node::Heartbeat;

use super::network::{self, Services};
use super::self_test::Suite;
use super::{LOAD_NODE, World, invariants, pod};
use crate::scenarios::{driver, recorder};
use crate::sim::Exit;

/// In a test of Trireme itself, each agent is restarted at random intervals up to this length.
const MAX_AGENT_UPTIME: Duration = Duration::from_secs(30);

pub struct Node {
    pub world: Rc<World>,
    pub name: String,
    pub client: Client,
    pub services: RefCell<Services>,
    /// Notifies the pod workers that the agent was killed.
    pub agent_restarts: watch::Sender<()>,
}

/// Returns the name of a node's host, which cannot clash with that of a server.
pub fn host(node: &str) -> String {
    format!("node/{node}")
}

pub async fn run(world: Rc<World>, name: String) -> Exit {
    let client = world.credentials.client("kubelet")?;
    let node = Rc::new(Node {
        world,
        name: name.clone(),
        client: client.clone(),
        services: RefCell::default(),
        agent_restarts: watch::Sender::default(),
    });
    let (sender, mut object) = watch::channel(None);
    spawn_local(network::serve(node.clone()));
    if node.world.job.suite.is_some() {
        spawn_local(node.clone().restart_agent());
    }
    spawn_local(node.clone().report_ready(sender));
    for kind in [kinds::SERVICE, kinds::ENDPOINT_SLICE] {
        let node = node.clone();
        spawn_local(async move {
            let (_informer, mut changes) = node.watch(kind, String::new());
            while let Some(change) = changes.recv().await {
                node.services.borrow_mut().apply(kind, change);
            }
        });
    }
    let registered = object
        .wait_for(Option::is_some)
        .await?
        .clone()
        .unwrap_or_default();
    spawn_local(
        Heartbeat {
            client,
            name,
            node: object,
        }
        .run(CancellationToken::new()),
    );
    node.dispatch_pods(&registered).await
}

impl Node {
    async fn restart_agent(self: Rc<Self>) {
        loop {
            tokio::time::sleep(rand::random_range(Duration::ZERO..MAX_AGENT_UPTIME)).await;
            self.world.record.note(&self.name, "restarts its agent");
            self.agent_restarts.send_replace(());
        }
    }

    fn watch(&self, kind: &Kind, field_selector: String) -> (Informer, mpsc::Receiver<Change>) {
        Informer::start(
            self.client.clone(),
            kind,
            InformerOptions {
                field_selector,
                ..Default::default()
            },
        )
    }

    async fn report_ready(self: Rc<Self>, latest: watch::Sender<Option<Arc<NodeObject>>>) {
        let (_informer, mut changes) =
            self.watch(kinds::NODE, format!("metadata.name={}", self.name));
        while let Some(change) = changes.recv().await {
            let Change::Upsert(object) = change else {
                continue;
            };
            let is_ready = recorder::is_ready(&object);
            latest.send_replace(NodeObject::read(object).ok().map(Arc::new));
            let now = meta::timestamp(trireme_client::now());
            let ready = json!({"type": "Ready", "status": "True", "reason": "KubeletReady", "lastHeartbeatTime": now, "lastTransitionTime": now});
            let patch = json!({"status": {"conditions": [ready]}});
            while !is_ready
                && self
                    .client
                    .patch(
                        kinds::NODE,
                        "",
                        &self.name,
                        "status",
                        PatchType::Merge,
                        &patch,
                    )
                    .await
                    .is_err()
            {
                tokio::time::sleep(driver::POLL_INTERVAL).await;
            }
        }
    }

    /// Passes each version of a pod to its worker. Closing the channel means that the pod was deleted.
    async fn dispatch_pods(self: Rc<Self>, node: &NodeObject) -> Exit {
        let (_informer, mut changes) =
            self.watch(kinds::POD, format!("spec.nodeName={}", self.name));
        let mut workers = BTreeMap::<String, watch::Sender<Arc<Pod>>>::new();
        while let Some(change) = changes.recv().await {
            match change {
                Change::Upsert(object) => {
                    let uid = meta::uid(&object).to_owned();
                    if let Some(worker) = workers.get(&uid) {
                        worker.send_replace(Pod::read(object)?.into());
                        continue;
                    }
                    let (workload, pod) = (
                        self.world.job.manifests.workload_of(&object),
                        Arc::new(Pod::read(object)?),
                    );
                    if self.world.job.suite == Some(Suite::Application) && self.name != LOAD_NODE {
                        invariants::check_fit(
                            &self.world.record,
                            node,
                            workers.values().map(|it| it.borrow().clone()),
                            &pod,
                        );
                    }
                    let (sender, versions) = watch::channel(pod);
                    workers.insert(uid, sender);
                    spawn_local(pod::run(
                        self.clone(),
                        workload.unwrap_or_default(),
                        versions,
                    ));
                }
                Change::Delete(object) => drop(workers.remove(meta::uid(&object))),
                Change::Progress { .. } => {}
            }
        }
        Ok(())
    }
}
