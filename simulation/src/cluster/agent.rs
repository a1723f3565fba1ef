//! The host of a simulated node: runs the real agent's heartbeat, dispatcher and pod workers over a [`SimulatedNode`].

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node as NodeObject;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio_util::sync::CancellationToken;
use trireme_agent::portable::{self, Heartbeat};
use trireme_client::{Change, Informer, InformerOptions, PatchType};
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_model::typed::Typed;
use trireme_node_lifecycle::EventRecord;
use trireme_scenario::Application;

use super::node::Node;
use super::pod::{Checkpoints, SimulatedNode};
use super::propagation::DelayLine;
use super::topology::LOAD_NODE;
use super::{World, kubelet, load, network};
use crate::scenarios::api;
use crate::sim::Exit;

/// In a test of Trireme itself, each agent is restarted at random intervals up to this length.
const MAX_AGENT_UPTIME: Duration = Duration::from_secs(30);
/// After the shorter downtime, the next agent can find a container that is still being created.
const AGENT_DOWNTIMES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(500)];

/// Runs a node's host until it loses power.
pub async fn run(world: Rc<World>, name: String, checkpoints: Checkpoints) -> Exit {
    let client = world.credentials.client("kubelet")?;
    let (sender, mut object) = watch::channel(None);
    let node = Rc::new(Node {
        world,
        name,
        client,
        services: RefCell::default(),
        object: object.clone(),
        memory_used: Rc::default(),
        terminations: Default::default(),
    });
    spawn_local(network::serve(node.clone()));
    spawn_local(kubelet::serve(node.clone()));
    spawn_local(check_dependencies(node.clone()));
    spawn_local(report_ready(node.clone(), sender));
    let job = &node.world.job;
    let has_clients = job
        .scenario
        .applications
        .values()
        .any(Application::is_client);
    if node.name == LOAD_NODE || job.suite.is_some() || has_clients {
        for kind in [kinds::SERVICE, kinds::ENDPOINT_SLICE] {
            spawn_local(follow_services(node.clone(), kind));
        }
    }
    object.wait_for(Option::is_some).await?;
    run_agent(node, checkpoints).await
}

/// Applies the changes of Services or of EndpointSlices to the node's rules.
async fn follow_services(node: Rc<Node>, kind: &'static Kind) {
    let job = &node.world.job;
    let receiver = node.clone();
    let line = DelayLine::new(job.scenario.profile, async move |change| {
        receiver.services.borrow_mut().apply(kind, change)
    });

    let (_informer, mut changes) = Informer::start(node.client.clone(), kind, Default::default());
    while let Some(change) = changes.recv().await {
        let is_update = matches!(change, Change::Upsert(_));
        if let Change::Upsert(slice) = &change
            && let Some(service) = meta::label(slice, "kubernetes.io/service-name")
            && api::decode(slice).is_some_and(has_terminating_endpoint)
        {
            let id = job.manifests.id_in(meta::namespace(slice), service);
            node.terminations
                .send_modify(|counts| *counts.entry(id).or_default() += 1);
        }
        line.send(change, is_update);
    }
}

fn has_terminating_endpoint(slice: EndpointSlice) -> bool {
    let mut endpoints = slice.endpoints.into_iter().flatten();
    endpoints.any(|endpoint| endpoint.conditions.unwrap_or_default().terminating == Some(true))
}

/// Checks the dependencies of the node's pods once, when the application has started.
async fn check_dependencies(node: Rc<Node>) {
    if node.world.checks_dependencies.is_cancelled() {
        return;
    }
    node.world.checks_dependencies.cancelled().await;
    let sandboxes = node.world.network.sandboxes();
    let local = sandboxes
        .iter()
        .filter(|sandbox| sandbox.node.name == node.name && sandbox.is_application_listening());
    futures_util::future::join_all(local.map(|sandbox| load::check_dependencies(sandbox))).await;
}

/// Runs the agent's heartbeat and pods. In a test of Trireme itself, kills and restarts them again and again.
async fn run_agent(node: Rc<Node>, checkpoints: Checkpoints) -> Exit {
    let backend = SimulatedNode::new(node.clone(), checkpoints);
    let is_recorded = match node.world.job.suite {
        Some(_) => |_: &EventRecord| true,
        None => can_be_symptom,
    };
    loop {
        let pods = portable::run_pods(
            node.name.clone(),
            node.client.clone(),
            node.object.clone(),
            Box::new(backend.clone()),
            is_recorded,
        );
        let heartbeat = Heartbeat {
            client: node.client.clone(),
            name: node.name.clone(),
            node: node.object.clone(),
        }
        .run(CancellationToken::new());
        let uptime = match node.world.job.suite {
            Some(_) => rand::random_range(Duration::ZERO..MAX_AGENT_UPTIME),
            None => Duration::MAX,
        };
        let _ = tokio::time::timeout(uptime, futures_util::future::join(pods, heartbeat)).await;
        node.world.record.note(&node.name, "restarts its agent");
        tokio::time::sleep(AGENT_DOWNTIMES[rand::random_range(0..AGENT_DOWNTIMES.len())]).await;
    }
}

/// Returns false for the routine events of a pod, which would be most of a simulation's writes.
fn can_be_symptom(event: &EventRecord) -> bool {
    match event.reason.as_str() {
        "Pulled" | "Created" | "Started" | "SandboxChanged" => false,
        "Killing" | "Unhealthy" => {
            event.message.contains("probe") && !event.message.contains("refused")
        }
        _ => true,
    }
}

/// Publishes the latest Node object to the agent, and marks the node as ready whenever it is not.
async fn report_ready(node: Rc<Node>, latest: watch::Sender<Option<Arc<NodeObject>>>) {
    let Node { client, name, .. } = &*node;
    let options = InformerOptions {
        field_selector: format!("metadata.name={name}"),
        ..Default::default()
    };
    let (_informer, mut changes) = Informer::start(client.clone(), kinds::NODE, options);
    while let Some(change) = changes.recv().await {
        let Change::Upsert(object) = change else {
            continue;
        };
        let is_ready = api::is_ready(&object);
        latest.send_replace(NodeObject::read(object).ok().map(Arc::new));
        let now = meta::timestamp(trireme_client::now());
        let ready = json!({"type": "Ready", "status": "True", "reason": "KubeletReady", "lastHeartbeatTime": now, "lastTransitionTime": now});
        let patch = json!({"status": {"conditions": [ready]}});
        let mark_ready = || client.patch(kinds::NODE, "", name, "status", PatchType::Merge, &patch);
        while !is_ready && mark_ready().await.is_err() {
            tokio::time::sleep(api::POLL_INTERVAL).await;
        }
    }
}
