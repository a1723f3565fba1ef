//! Reads what the maintenance engine needs to know about the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use serde_json::Value;
use trireme_api::{Api, Identity, MASTERS};
use trireme_client::{Client, ListOptions};
use trireme_model::daemon::{Maintenance, ProcessStatus, REACHABLE_SERVERS_ANNOTATION};
use trireme_model::kinds::{self, Kind};
use trireme_model::selector::format_label_map;
use trireme_model::{meta, pod_network};
use trireme_raft::{Member, Replica, Role};

use crate::cluster::peer_query::{self, Query};
use crate::decision::maintenance::drain::{Budget, Namespace, Pod, Service, Workloads};
use crate::decision::maintenance::engine::{NodeState, Observation};
use crate::decision::maintenance::{
    Machine, Operation, Phase, Plan, Process, ServerState, Statuses, has_condition, is_ready,
};
use crate::runtime::threads;
use crate::storage::stored;

/// The annotation of a Node that maintenance has cordoned.
pub const CORDON_ANNOTATION: &str = "trireme.dev/cordoned-for-maintenance";
/// A machine that is going down does not respond at all, and delays each observation by this much.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of nodes that are asked at once.
pub const CONCURRENCY: usize = 64;
/// A node's status with all its flags has a few KiB.
const MAX_RESPONSE_BYTES: usize = 256 << 10;

/// Returns the process status of every member.
pub async fn server_statuses(replica: &Replica) -> Statuses {
    let queries = replica
        .status()
        .members
        .into_iter()
        .map(async |(id, member)| {
            let status = peer_query::send(replica, id, &Query::Process(Maintenance::Status)).await;
            let status = status.map_err(|error| match error.code() {
                tonic::Code::Unimplemented => {
                    "its release does not support this command".to_owned()
                }
                _ => error.message().to_owned(),
            });
            (Process::Server(member.name), status)
        });
    join_all(queries).await.into_iter().collect()
}

pub struct Observer {
    pub replica: Arc<Replica>,
    pub api: Arc<Api>,
    /// A client for this server's own API.
    pub client: Client,
}

impl Observer {
    pub async fn observe(&self, plan: &Plan) -> Result<Observation> {
        let current = plan.current().into_iter();
        let machines: Vec<&Machine> = current.map(|index| &plan.machines[index]).collect();
        let names = Vec::from_iter(nodes_in(&machines, |_| true));

        let (nodes, servers) = tokio::join!(
            self.node_statuses(names.clone()),
            server_statuses(&self.replica)
        );
        let mut observed = Observation::default();
        observed.statuses.extend(nodes.into_iter().chain(servers));
        for name in names {
            match self.client.get(kinds::NODE, "", &name).await {
                Err(error) if error.is_not_found() => {}
                node => drop(observed.nodes.insert(name, node_state(&node?))),
            }
        }

        if plan.operation == Operation::Reboot {
            if machines
                .iter()
                .any(|machine| machine.has_server() && machine.phase != Phase::Settling)
            {
                observed.dependent_nodes = self.dependent_nodes().await?;
            }
            observed.workloads = self.workloads(&machines).await?;
        }
        // The quorum is what changes fastest and matters most, so it is read last.
        observed.servers = self.servers().await?;
        Ok(observed)
    }

    pub async fn servers(&self) -> Result<Vec<ServerState>> {
        let statuses = self.client.cluster_status().await?.servers.into_iter();
        let states = statuses.map(|status| {
            let server = status.server.unwrap_or_default();
            ServerState {
                name: server.name,
                is_voter: status.role != Role::Learner.as_str(),
                is_witness: server.api_address == Member::WITNESS,
                is_leader: status.role == Role::Leader.as_str(),
                problem: (!status.healthy).then_some(status.message),
            }
        });
        Ok(states.collect())
    }

    pub async fn node_statuses(&self, names: Vec<String>) -> Statuses {
        let queries: Vec<_> = names
            .into_iter()
            .map(|name| self.node_status(name))
            .collect();
        stream::iter(queries)
            .buffer_unordered(CONCURRENCY)
            .collect()
            .await
    }

    async fn node_status(&self, name: String) -> (Process, Result<ProcessStatus, String>) {
        let response = self.send_to_node(&name, &Maintenance::Status).await;
        let status = response.and_then(|body| Ok(serde_json::from_slice(&body)?));
        (
            Process::Node(name),
            status.map_err(|error| format!("{error:#}")),
        )
    }

    /// Sends a request to a node agent through this server's node proxy, and returns the response's body.
    pub async fn send_to_node(&self, name: &str, request: &Maintenance) -> Result<Vec<u8>> {
        let (method, path) = request.to_http();
        let request = http::Request::builder()
            .method(method)
            .uri(format!("/api/v1/nodes/{name}/proxy{path}"))
            .body(Bytes::new())?;
        let sending = async {
            let user = Identity::new("system:maintenance", [MASTERS]);
            let (head, mut frames) = self.api.handle(Some(user), request).await.into_parts();
            let mut body = Vec::new();
            while let Some(frame) = frames.frame().await {
                let frame = frame.map_err(anyhow::Error::from_boxed)?;
                body.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
                ensure!(
                    body.len() <= MAX_RESPONSE_BYTES,
                    "the response is too large"
                );
            }
            let text = || {
                let status: Value = serde_json::from_slice(&body).unwrap_or_default();
                let message = status["message"].as_str().map(str::to_owned);
                message.unwrap_or_else(|| String::from_utf8_lossy(&body).into_owned())
            };
            ensure!(head.status.is_success(), "{:.300}", text());
            Ok(body)
        };
        tokio::time::timeout(NODE_TIMEOUT, sending)
            .await
            .ok()
            .context("timed out")?
    }

    /// Applies `read` to each stored Node, on another thread.
    pub async fn scan_nodes<T: Send + 'static>(
        &self,
        read: fn(&Value) -> Option<T>,
    ) -> Result<Vec<T>> {
        let replica = self.replica.clone();
        let scanning = threads::blocking(move || {
            let nodes = stored::all(&replica, kinds::NODE, replica.status().revision)?;
            Ok(nodes
                .iter()
                .filter_map(|kv| read(&stored::object(kv)?))
                .collect())
        });
        scanning.await.context("the server is stopping")?
    }

    async fn dependent_nodes(&self) -> Result<BTreeMap<String, String>> {
        let nodes = self.scan_nodes(|node| {
            let reachable = meta::annotation(node, REACHABLE_SERVERS_ANNOTATION)?;
            node_state(node)
                .is_ready
                .then(|| (reachable.to_owned(), meta::name(node).to_owned()))
        });
        let by_address: BTreeMap<String, String> = nodes.await?.into_iter().collect();
        let members = self.replica.status().members.into_values();
        let dependent = members
            .filter_map(|member| Some((member.name, by_address.get(&member.api_address)?.clone())));
        Ok(dependent.collect())
    }

    async fn list(&self, kind: &Kind, options: ListOptions) -> Result<Vec<Value>> {
        Ok(self.client.list(kind, &options).await?.items)
    }

    async fn workloads(&self, machines: &[&Machine]) -> Result<Workloads> {
        let mut workloads = Workloads::default();
        for node in nodes_in(machines, Phase::is_active) {
            let on_node = ListOptions {
                field_selector: format!("spec.nodeName={node}"),
                ..ListOptions::default()
            };
            let pods = self.list(kinds::POD, on_node).await?;
            pods.iter()
                .filter_map(Pod::read)
                .for_each(|pod| workloads.add_pod(pod));
        }

        let draining = nodes_in(machines, |phase| {
            matches!(phase, Phase::Draining | Phase::RunningHook)
        });
        if !draining.is_empty() {
            for (name, namespace) in &mut workloads.namespaces {
                self.complete_namespace(name, namespace, &draining).await?;
            }
        }
        Ok(workloads)
    }

    /// Adds the budgets, and the Services of the draining machines with all their pods.
    async fn complete_namespace(
        &self,
        name: &str,
        namespace: &mut Namespace,
        draining: &BTreeSet<String>,
    ) -> Result<()> {
        let in_namespace = ListOptions {
            namespace: Some(name.to_owned()),
            ..ListOptions::default()
        };
        let budgets = self
            .list(kinds::POD_DISRUPTION_BUDGET, in_namespace.clone())
            .await?;
        namespace.budgets = budgets.iter().filter_map(Budget::read).collect();

        for object in self.list(kinds::SERVICE, in_namespace.clone()).await? {
            let Some(service) = Service::read(&object) else {
                continue;
            };
            let is_affected = |pod: &Pod| {
                !pod.is_terminating && draining.contains(&pod.node) && service.selects(pod)
            };
            if !namespace.pods.values().any(is_affected) {
                continue;
            }
            let selected = ListOptions {
                label_selector: format_label_map(&object["spec"]["selector"]),
                ..in_namespace.clone()
            };
            let pods = self.list(kinds::POD, selected).await?;
            namespace.pods.extend(
                pods.iter()
                    .filter_map(Pod::read)
                    .map(|pod| (pod.uid.clone(), pod)),
            );
            namespace.services.push(service);
        }
        Ok(())
    }
}

fn nodes_in(machines: &[&Machine], is_wanted: fn(Phase) -> bool) -> BTreeSet<String> {
    let wanted = machines.iter().filter(|machine| is_wanted(machine.phase));
    wanted
        .flat_map(|machine| machine.nodes())
        .map(str::to_owned)
        .collect()
}

pub fn node_state(node: &Value) -> NodeState {
    NodeState {
        is_ready: is_ready(node) && !has_condition(node, pod_network::UNAVAILABLE),
        boot: node["status"]["nodeInfo"]["bootID"]
            .as_str()
            .unwrap_or_default()
            .to_owned(),
        is_cordoned: node["spec"]["unschedulable"] == true,
        is_cordoned_by_maintenance: meta::annotation(node, CORDON_ANNOTATION).is_some(),
    }
}
