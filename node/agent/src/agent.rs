//! Constructs the node agent's subsystems and starts their tasks. At shutdown, waits for those tasks to finish.

use crate::config::AgentConfig;
use crate::context::object_cache::ObjectCache;
use crate::context::pod_index::PodIndexWriter;
use crate::context::{NodeContext, events};
use crate::devices::dra::{Claims, DraManager};
use crate::devices::{self, DeviceManager, Devices};
use crate::error::AgentError;
use crate::grpc_socket::GrpcSocket;
use crate::host::{checkpoint, drift};
use crate::images::Images;
use crate::kubelet_api;
use crate::mesh::ambient::{self, Ambient};
use crate::network::data_plane::supervisor::{Succession, Supervisor};
use crate::network::feed::Feed;
use crate::network::network_policy::enforcer::PolicyEnforcer;
use crate::network::{
    NodeNetwork, cni, ipam, ipv6, loadbalancer, network_policy, routes, services,
};
use crate::node::eviction::{self, EvictionManager};
use crate::node::image_gc::{self, ImageGc};
use crate::node::reachability;
use crate::node::registration::{self, StatusReporter};
use crate::node::{heartbeat, host_repair, shutdown as node_shutdown};
use crate::plugin_watcher::{self, PluginWatcher};
use crate::pod::linux::{node::LinuxNode, volume_refresh};
use crate::pod::{PodManager, WorkerContext, dispatcher, manifests};
use crate::security::userns::UserNamespaces;
use crate::volumes::csi::{self, Drivers};
use crate::volumes::{self, VolumeManager};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use trireme_client::{Client, ClientConfig};
use trireme_container::{Runtime, RuntimeConfig};
use trireme_image::ImageStore;

/// Maximum number of concurrent container starts per CPU. A start uses a few tens of milliseconds of CPU time for fork,
/// mounts and cgroups, so higher concurrency only makes every start slower.
const STARTS_PER_CPU: usize = 4;
/// Time that tasks get to finish when the agent shuts down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Moves the built-in images from the configuration into the image store, so that they no longer have to be kept in
/// memory.
async fn import_builtin(config: &mut AgentConfig, images: &ImageStore) -> Result<(), AgentError> {
    for image in std::mem::take(&mut config.builtin_images) {
        let parsed =
            crate::images::builtin::config(&image.config).map_err(|error| AgentError::Config {
                name: config.name.clone(),
                detail: format!("built-in image {}: {error}", image.reference),
            })?;
        images
            .import_builtin(&image.reference, &parsed, image.layer)
            .await?;
    }
    Ok(())
}

/// Runs the agent until `shutdown` is cancelled. Containers keep running afterwards.
pub(crate) async fn run(
    mut config: AgentConfig,
    stop_requested: CancellationToken,
) -> Result<(), AgentError> {
    // The tasks outlive the request to stop while pods terminate.
    let shutdown = CancellationToken::new();
    if config.servers.is_empty() {
        return Err(AgentError::Config {
            name: config.name,
            detail: "no API server address is configured".to_owned(),
        });
    }
    if let Err(error) = config.check_cidrs() {
        let detail = error.to_string();
        let name = config.name;
        return Err(AgentError::Config { name, detail });
    }
    std::fs::create_dir_all(&config.data)
        .map_err(|error| AgentError::io(format!("creating {}", config.data.display()), error))?;
    // Resolve symlinks, because the kernel lists mounts by their canonical paths.
    config.data = std::fs::canonicalize(&config.data)
        .map_err(|error| AgentError::io(format!("resolving {}", config.data.display()), error))?;
    let prepared = host_repair::prepare(&config)
        .map_err(|error| AgentError::io("creating the CSI plugin directories", error))?;
    let (outcomes, outcome_reports) = drift::outcome_channel();
    let (data_plane, notices) = Supervisor::start(&config, outcomes.clone()).await?;

    let tls = trireme_client::live_config(config.trust.clone(), config.identity.clone())
        .map_err(|error| AgentError::Tls(error.to_string()))?;
    let client = ClientConfig::new(config.servers.clone(), tls, "kubelet");
    let client = Client::with_known_servers(client, config.known_servers.clone())?;
    config.client.send_replace(Some(client.clone()));
    let serving_tls = kubelet_api::tls(&config)?;
    let listener = tokio::net::TcpListener::bind(config.listen)
        .await
        .map_err(|error| AgentError::io(format!("listening on {}", config.listen), error))?;
    let runtime = Runtime::open(RuntimeConfig {
        state_dir: config.data.join("runtime"),
        cgroup_root: config.cgroup_root.clone(),
        shim_binary: config.shim_binary.clone(),
        shim_args: config.shim_args.clone(),
    })
    .await?;
    crate::node::allocatable::enforce(&config);
    let images = ImageStore::open(&config.data.join("images"), config.registries.clone()).await?;
    import_builtin(&mut config, &images).await?;
    // Most code that has run so far does not run again. It would count toward the RSS while the network feed loads.
    trireme_container::release_code_pages();

    let (events, event_writer) = events::channel(client.clone(), &config.name);
    let (references, reference_changes) = ObjectCache::new(client.clone());
    let (node_sender, node) = watch::channel(None);
    let range_file = config.data.join("pod-cidr.json");
    let range = ipam::recorded_cidr(&range_file);
    let ipv6 = ipv6::restore(&config.data).await;
    let records = checkpoint::records(&config.data).unwrap_or_else(|error| {
        tracing::error!(%error, "failed to list the pod checkpoints written by the previous agent process");
        Vec::new()
    });
    let policies = match config.network.has_network_policy {
        true => network_policy::restore_enforcer(&records),
        false => PolicyEnforcer::disabled(),
    };
    let (feed, snapshots) = Feed::new(client.clone(), policies.requests());
    let cpus = std::thread::available_parallelism().map_or(1, |n| n.get());
    let context = Arc::new(NodeContext {
        config,
        client,
        events,
        node,
        node_changed: Notify::new(),
    });
    let index_writer = PodIndexWriter::default();
    let pods = index_writer.index();
    let ambient = Arc::new(Ambient::open(
        context.clone(),
        pods.clone(),
        snapshots.services.clone(),
        &records,
    ));
    let images = Arc::new(Images::new(images));
    let device_manager = Arc::new(DeviceManager {
        context: context.clone(),
        pods: pods.clone(),
        devices: Devices::open(
            &context.config.data,
            context.config.allocator.clone(),
            trireme_client::now(),
        ),
        registration: Default::default(),
        pod_resources: GrpcSocket::new(context.config.data.join("pod-resources"), "kubelet.sock"),
    });
    let dra = Arc::new(DraManager {
        context: context.clone(),
        claims: Claims::new(pods.clone()),
    });
    let volumes = Arc::new(VolumeManager {
        context: context.clone(),
        pods: pods.clone(),
        drivers: Drivers::new(context.tokens()),
        dra: dra.clone(),
    });
    let network = Arc::new(NodeNetwork::new(
        context.clone(),
        data_plane.inputs.clone(),
        &snapshots,
        policies,
        range,
        ipv6,
    ));
    network.clear_disabled_parts()?;
    let pod_manager = Arc::new(PodManager {
        context: context.clone(),
        pods: pods.clone(),
        runtime: runtime.clone(),
        network: network.clone(),
        images: images.clone(),
        ambient: ambient.clone(),
        device_manager: device_manager.clone(),
        dra: dra.clone(),
        volumes: volumes.clone(),
        references,
        tokens: context.tokens(),
        users: UserNamespaces::new(&context.config, &records),
        mounts: Default::default(),
        starts: Semaphore::new(cpus * STARTS_PER_CPU),
        has_faults: Notify::new(),
        cri_socket: GrpcSocket::new(context.config.data.join("cri"), "cri.sock"),
    });
    let status_reporter = Arc::new(StatusReporter {
        context: context.clone(),
        network: network.clone(),
        images: images.clone(),
        device_manager: device_manager.clone(),
        volumes: volumes.clone(),
        inherited_network_condition: Default::default(),
    });
    let image_gc = Arc::new(ImageGc {
        context: context.clone(),
        pods: pods.clone(),
        runtime: runtime.clone(),
        images,
    });
    let eviction_manager = Arc::new(EvictionManager {
        context: context.clone(),
        pods: pods.clone(),
        runtime: runtime.clone(),
        image_gc: image_gc.clone(),
    });
    let plugin_watcher = Arc::new(PluginWatcher {
        context: context.clone(),
        pods: pods.clone(),
        volumes: volumes.clone(),
        dra,
    });
    tracing::info!(node = context.config.name, listen = %context.config.listen, "node agent started");
    context.config.ready.notify_one();

    // The event writer task exits only when the last reference to `context` is dropped, and every subsystem holds such
    // a reference. This function must therefore not keep any subsystem alive. It moves each subsystem's handle into the
    // last task that uses it, so that the handle is dropped when that task ends. Only `pod_manager` is kept, and it is
    // dropped at shutdown.
    let mut tasks = tokio::task::JoinSet::new();
    let until_shutdown = |task: futures_util::future::BoxFuture<'static, ()>| {
        let stop = shutdown.clone();
        async move { _ = stop.run_until_cancelled(task).await }
    };
    tasks.spawn(event_writer.run());
    if !context.config.network.has_pod_network {
        // This comes before the first status update, so that the node is never ready without a network.
        let checks = cni::maintenance::follow_configuration(network.clone());
        tasks.spawn(until_shutdown(Box::pin(checks)));
    }
    tasks.spawn(ipam::watch_pod_cidrs(
        network.clone(),
        range_file,
        shutdown.clone(),
    ));
    tasks.spawn(registration::watch_node(
        context.clone(),
        device_manager.clone(),
        node_sender,
        shutdown.clone(),
    ));
    tasks.spawn(registration::run_status_updates(
        status_reporter,
        shutdown.clone(),
    ));
    let heartbeat = heartbeat::Heartbeat {
        client: context.client.clone(),
        name: context.config.name.clone(),
        node: context.node.clone(),
    };
    tasks.spawn(heartbeat.run(shutdown.clone()));
    tasks.spawn(crate::chaos::run(pod_manager.clone(), shutdown.clone()));
    tasks.spawn(reachability::run(context.clone(), shutdown.clone()));
    tasks.spawn(devices::pod_resources::server::serve(
        device_manager.clone(),
        shutdown.clone(),
    ));
    tasks.spawn(devices::registration::serve(
        device_manager,
        shutdown.clone(),
    ));
    tasks.spawn(until_shutdown(Box::pin(feed.run())));
    tasks.spawn(services::sync_rules(network.clone(), shutdown.clone()));
    tasks.spawn(services::sync_dns_records(network.clone()));
    if context.config.network.has_service_rules {
        tasks.spawn(services::health_check::serve(
            network.clone(),
            shutdown.clone(),
        ));
    }
    tasks.spawn(crate::cri::serve(pod_manager.clone(), shutdown.clone()));
    tasks.spawn(loadbalancer::run(
        network.clone(),
        notices.announcer,
        shutdown.clone(),
    ));
    tasks.spawn(until_shutdown(Box::pin(loadbalancer::bgp::run(
        network.clone(),
        notices.bgp_failures,
    ))));
    if context.config.network.has_pod_network {
        tasks.spawn(routes::run(network.clone(), shutdown.clone()));
        tasks.spawn(until_shutdown(Box::pin(crate::network::probe::run(
            network.clone(),
        ))));
    }
    tasks.spawn(until_shutdown(Box::pin(cni::maintenance::run(
        network.clone(),
        pods.clone(),
    ))));
    tasks.spawn(until_shutdown(Box::pin(crate::network::custom_dns::run(
        network.clone(),
    ))));
    let policy_rules = network_policy::run(network.clone(), snapshots.policies);
    tasks.spawn(until_shutdown(Box::pin(policy_rules)));
    tasks.spawn(ambient::run(ambient, shutdown.clone()));
    let pod_network = network.pod_network.clone();
    tasks.spawn(until_shutdown(Box::pin(network.follow_cluster_cidrs())));
    let repairs = host_repair::run(pod_manager.clone(), prepared, outcomes);
    tasks.spawn(until_shutdown(Box::pin(repairs)));
    let repair_reports = host_repair::report(pod_manager.clone(), outcome_reports);
    tasks.spawn(until_shutdown(Box::pin(repair_reports)));
    tasks.spawn(kubelet_api::serve(
        context.clone(),
        pods,
        runtime,
        pod_network,
        listener,
        serving_tls,
        shutdown.clone(),
    ));
    tasks.spawn(image_gc::run(image_gc, shutdown.clone()));
    tasks.spawn(eviction::run(eviction_manager, shutdown.clone()));
    tasks.spawn(volumes::reclaim::run(context, shutdown.clone()));
    tasks.spawn(plugin_watcher::run(plugin_watcher, shutdown.clone()));
    tasks.spawn(csi::republish::run(volumes, shutdown.clone()));
    tasks.spawn(until_shutdown(Box::pin(volume_refresh::forward_changes(
        pod_manager.clone(),
        reference_changes,
    ))));
    let token_checks = volume_refresh::renew_stale_tokens(pod_manager.clone());
    tasks.spawn(until_shutdown(Box::pin(token_checks)));
    let context = &pod_manager.context;
    tasks.spawn(dispatcher::run(
        WorkerContext::new(
            context.config.name.clone(),
            context.client.clone(),
            context.events.clone(),
            context.node.clone(),
            index_writer.index(),
        ),
        Box::new(LinuxNode::new(pod_manager.clone(), records)),
        index_writer,
        manifests::spawn_watcher(context.clone(), shutdown.clone()),
        shutdown.clone(),
    ));

    stop_requested.cancelled().await;
    let mut succession = Succession::Standby;
    if node_shutdown::is_machine_stopping().await {
        succession = Succession::None;
        let grace_period = context.config.shutdown_grace_period;
        node_shutdown::terminate_pods(&pod_manager.pods, &pod_manager.network, grace_period).await;
    }
    shutdown.cancel();
    let stopped = tokio::time::timeout(SHUTDOWN_TIMEOUT, async {
        drop(pod_manager);
        while let Some(result) = tasks.join_next().await {
            if let Err(error) = result {
                tracing::error!(%error, "an agent task failed");
            }
        }
    })
    .await;
    if stopped.is_err() {
        tracing::warn!(
            left = tasks.len(),
            "timed out waiting for tasks to stop; aborting them"
        );
        tasks.shutdown().await;
    }
    data_plane.stop(succession).await;
    Ok(())
}
