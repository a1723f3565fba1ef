//! The node agent's long-running tasks: starts them in groups, and waits for them at shutdown.

use crate::context::object_cache::Reference;
use crate::context::pod_index::PodIndexWriter;
use crate::host::checkpoint::Record;
use crate::host::drift::Outcome;
use crate::mesh::ambient;
use crate::network::data_plane::Notices;
use crate::network::feed::{Feed, PolicySnapshot};
use crate::network::{
    cni, custom_dns, ipam, loadbalancer, network_policy, probe, routes, services,
};
use crate::node::eviction::{self, EvictionManager};
use crate::node::heartbeat::Heartbeat;
use crate::node::image_gc::{self, ImageGc};
use crate::node::registration::{self, StatusReporter};
use crate::node::{host_repair, reachability};
use crate::plugin_watcher::{self, PluginWatcher};
use crate::pod::linux::{node::LinuxNode, volume_refresh};
use crate::pod::{PodManager, WorkerContext, dispatcher, manifests};
use crate::volumes::{csi, reclaim};
use crate::{chaos, cri, devices, kubelet_api};
use k8s_openapi::api::core::v1::Node;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use trireme_client::EventWriter;

/// Time that tasks get to finish when the agent shuts down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The owner of the agent's tasks. Dropping it aborts them.
pub(super) struct Tasks {
    running: JoinSet<()>,
    /// The only handle for the subsystems outside the tasks.
    pub manager: Arc<PodManager>,
    shutdown: CancellationToken,
}

impl Tasks {
    pub fn new(manager: Arc<PodManager>) -> Tasks {
        Tasks {
            running: JoinSet::new(),
            manager,
            shutdown: CancellationToken::new(),
        }
    }

    /// Tells the tasks to finish, and aborts those that exceed [`SHUTDOWN_TIMEOUT`].
    pub async fn stop(self) {
        let Tasks {
            mut running,
            manager,
            shutdown,
        } = self;
        shutdown.cancel();
        // The event writer exits only when the last `NodeContext` is dropped, and every subsystem has one.
        drop(manager);

        let finished = async {
            while let Some(result) = running.join_next().await {
                if let Err(error) = result {
                    tracing::error!(%error, "an agent task failed");
                }
            }
        };
        let outcome = tokio::time::timeout(SHUTDOWN_TIMEOUT, finished).await;
        if outcome.is_err() {
            tracing::warn!(
                left = running.len(),
                "timed out waiting for tasks to stop; aborting them"
            );
            running.shutdown().await;
        }
    }

    /// Spawns a task that returns by itself at shutdown.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.running.spawn(task);
    }

    /// Spawns a task that is dropped at shutdown.
    fn spawn_until_shutdown(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        // Without the box, the wrapping future would reserve space for the task more than once.
        let task = Box::pin(task);
        self.spawn(async move { _ = shutdown.run_until_cancelled(task).await });
    }

    pub fn start_event_writer(&mut self, writer: EventWriter) {
        self.spawn(writer.run());
    }

    /// Follows the Node object, and reports the node's status and heartbeats.
    pub fn start_node_status(
        &mut self,
        pod_cidr_file: PathBuf,
        node_sender: watch::Sender<Option<Arc<Node>>>,
    ) {
        let manager = self.manager.clone();
        let context = &manager.context;
        let network = &manager.network;
        if !context.config.network.has_pod_network {
            // This comes before the first status update, so that the node is never ready without a network.
            self.spawn_until_shutdown(cni::maintenance::follow_configuration(network.clone()));
        }
        self.spawn(ipam::watch_pod_cidrs(
            network.clone(),
            pod_cidr_file,
            self.shutdown.clone(),
        ));
        self.spawn(registration::watch_node(
            context.clone(),
            manager.device_manager.clone(),
            node_sender,
            self.shutdown.clone(),
        ));

        let reporter = Arc::new(StatusReporter {
            context: context.clone(),
            network: network.clone(),
            images: manager.images.clone(),
            device_manager: manager.device_manager.clone(),
            volumes: manager.volumes.clone(),
            inherited_network_condition: Default::default(),
        });
        self.spawn(registration::run_status_updates(
            reporter,
            self.shutdown.clone(),
        ));

        let heartbeat = Heartbeat {
            client: context.client.clone(),
            name: context.config.name.clone(),
            node: context.node.clone(),
        };
        self.spawn(heartbeat.run(self.shutdown.clone()));
    }

    pub fn start_chaos(&mut self) {
        self.spawn(chaos::run(self.manager.clone(), self.shutdown.clone()));
    }

    pub fn start_reachability_check(&mut self) {
        let context = self.manager.context.clone();
        self.spawn(reachability::run(context, self.shutdown.clone()));
    }

    /// Serves the pod-resources API and the registration of device plugins.
    pub fn start_device_sockets(&mut self) {
        let manager = self.manager.device_manager.clone();
        self.spawn(devices::pod_resources::server::serve(
            manager.clone(),
            self.shutdown.clone(),
        ));
        self.spawn(devices::registration::serve(manager, self.shutdown.clone()));
    }

    /// Follows the network feed, and maintains the rules, DNS records and health checks of Services.
    pub fn start_services(&mut self, feed: Feed) {
        let network = self.manager.network.clone();
        self.spawn_until_shutdown(feed.run());
        self.spawn(services::sync_rules(network.clone(), self.shutdown.clone()));
        self.spawn(services::sync_dns_records(network.clone()));
        if self.manager.context.config.network.has_service_rules {
            self.spawn(services::health_check::serve(
                network,
                self.shutdown.clone(),
            ));
        }
    }

    pub fn start_cri_socket(&mut self) {
        self.spawn(cri::serve(self.manager.clone(), self.shutdown.clone()));
    }

    pub fn start_load_balancers(&mut self, notices: Notices) {
        let network = self.manager.network.clone();
        self.spawn(loadbalancer::run(
            network.clone(),
            notices.announcer,
            self.shutdown.clone(),
        ));
        self.spawn_until_shutdown(loadbalancer::bgp::run(network, notices.bgp_failures));
    }

    /// Maintains routes, CNI attachments, custom DNS rules, NetworkPolicies, the ambient mesh and the host firewall.
    pub fn start_pod_network(&mut self, policies: watch::Receiver<PolicySnapshot>) {
        let manager = self.manager.clone();
        let network = &manager.network;
        if manager.context.config.network.has_pod_network {
            self.spawn(routes::run(network.clone(), self.shutdown.clone()));
            self.spawn_until_shutdown(probe::run(network.clone()));
        }
        self.spawn_until_shutdown(cni::maintenance::run(network.clone(), manager.pods.clone()));
        self.spawn_until_shutdown(custom_dns::run(network.clone()));
        self.spawn_until_shutdown(network_policy::run(network.clone(), policies));
        self.spawn(ambient::run(manager.ambient.clone(), self.shutdown.clone()));
        self.spawn_until_shutdown(network.clone().follow_cluster_cidrs());
    }

    pub fn start_host_repair(
        &mut self,
        prepared: host_repair::Prepared,
        outcomes: mpsc::Sender<Outcome>,
        reports: mpsc::Receiver<Outcome>,
    ) {
        self.spawn_until_shutdown(host_repair::run(self.manager.clone(), prepared, outcomes));
        self.spawn_until_shutdown(host_repair::report(self.manager.clone(), reports));
    }

    pub fn start_kubelet_api(&mut self, listener: TcpListener, tls: Arc<rustls::ServerConfig>) {
        self.spawn(kubelet_api::serve(
            self.manager.context.clone(),
            self.manager.pods.clone(),
            self.manager.runtime.clone(),
            self.manager.network.pod_network.clone(),
            listener,
            tls,
            self.shutdown.clone(),
        ));
    }

    /// Starts image garbage collection and node-pressure eviction.
    pub fn start_eviction(&mut self) {
        let manager = &self.manager;
        let image_gc = Arc::new(ImageGc {
            context: manager.context.clone(),
            pods: manager.pods.clone(),
            runtime: manager.runtime.clone(),
            images: manager.images.clone(),
        });
        let eviction_manager = Arc::new(EvictionManager {
            context: manager.context.clone(),
            pods: manager.pods.clone(),
            runtime: manager.runtime.clone(),
            image_gc: image_gc.clone(),
        });
        self.spawn(image_gc::run(image_gc, self.shutdown.clone()));
        self.spawn(eviction::run(eviction_manager, self.shutdown.clone()));
    }

    /// Reclaims local volumes, discovers CSI and DRA drivers, and keeps the content of mounted volumes current.
    pub fn start_volumes(&mut self, reference_changes: mpsc::Receiver<Reference>) {
        let manager = self.manager.clone();
        let watcher = Arc::new(PluginWatcher {
            context: manager.context.clone(),
            pods: manager.pods.clone(),
            volumes: manager.volumes.clone(),
            dra: manager.dra.clone(),
        });
        self.spawn(reclaim::run(manager.context.clone(), self.shutdown.clone()));
        self.spawn(plugin_watcher::run(watcher, self.shutdown.clone()));
        self.spawn(csi::republish::run(
            manager.volumes.clone(),
            self.shutdown.clone(),
        ));
        self.spawn_until_shutdown(volume_refresh::forward_changes(
            manager.clone(),
            reference_changes,
        ));
        self.spawn_until_shutdown(volume_refresh::renew_stale_tokens(manager));
    }

    /// Adopts the checkpointed pods, and runs the pods of the API server and of the manifest directory.
    pub fn start_pods(&mut self, records: Vec<Record>, index_writer: PodIndexWriter) {
        let context = self.manager.context.clone();
        let worker_context = WorkerContext::new(
            context.config.name.clone(),
            context.client.clone(),
            context.events.clone(),
            context.node.clone(),
            index_writer.index(),
        );
        let backend = LinuxNode::new(self.manager.clone(), records);

        let (manifest_events, manifest_watcher) = manifests::watch(context);
        self.spawn_until_shutdown(manifest_watcher);
        self.spawn(dispatcher::run(
            worker_context,
            Box::new(backend),
            index_writer,
            manifest_events,
            self.shutdown.clone(),
        ));
    }
}
