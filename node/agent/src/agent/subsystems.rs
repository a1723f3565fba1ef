//! Constructs the node agent's subsystems from the checkpoints of the previous agent process, and connects them.

use crate::config::AgentConfig;
use crate::context::object_cache::{ObjectCache, Reference};
use crate::context::pod_index::{PodIndex, PodIndexWriter};
use crate::context::{NodeContext, events};
use crate::devices::dra::{Claims, DraManager};
use crate::devices::{DeviceManager, Devices};
use crate::error::AgentError;
use crate::grpc_socket::GrpcSocket;
use crate::host::checkpoint::{self, Record};
use crate::images::Images;
use crate::mesh::ambient::Ambient;
use crate::network::feed::{Feed, PolicySnapshot};
use crate::network::network_policy::enforcer::PolicyEnforcer;
use crate::network::{NodeNetwork, data_plane, ipam, ipv6, network_policy};
use crate::pod::PodManager;
use crate::security::userns::UserNamespaces;
use crate::volumes::VolumeManager;
use crate::volumes::csi::Drivers;
use k8s_openapi::api::core::v1::Node;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use trireme_client::{Client, EventWriter};
use trireme_container::Runtime;
use trireme_image::ImageStore;

/// Maximum number of concurrent container starts per CPU. A start uses a few tens of milliseconds of CPU time for fork,
/// mounts and cgroups, so higher concurrency only makes every start slower.
const STARTS_PER_CPU: usize = 4;

/// The values that belong to a single task, such as the other ends of the subsystems' channels.
pub(super) struct TaskInputs {
    pub event_writer: EventWriter,
    pub pod_cidr_file: PathBuf,
    pub node_sender: watch::Sender<Option<Arc<Node>>>,
    pub feed: Feed,
    pub policy_snapshots: watch::Receiver<PolicySnapshot>,
    pub reference_changes: mpsc::Receiver<Reference>,
    pub records: Vec<Record>,
    pub index_writer: PodIndexWriter,
}

/// Returns the pod manager, which has a handle for each subsystem, and the inputs of the tasks.
pub(super) async fn construct(
    config: AgentConfig,
    client: Client,
    runtime: Runtime,
    images: ImageStore,
    data_plane: &data_plane::Inputs,
) -> Result<(Arc<PodManager>, TaskInputs), AgentError> {
    let (events, event_writer) = events::channel(client.clone(), &config.name);
    let (references, reference_changes) = ObjectCache::new(client.clone());
    let (node_sender, node) = watch::channel(None);

    let pod_cidr_file = config.data.join("pod-cidr.json");
    let pod_cidr = ipam::recorded_cidr(&pod_cidr_file);
    let ipv6 = ipv6::restore(&config.data).await;
    let records = read_pod_checkpoints(&config.data);
    let policies = match config.network.has_network_policy {
        true => network_policy::restore_enforcer(&records),
        false => PolicyEnforcer::disabled(),
    };
    let (feed, snapshots) = Feed::new(client.clone(), policies.requests());

    let cpus = std::thread::available_parallelism().map_or(1, |count| count.get());
    let context = Arc::new(NodeContext {
        config,
        client,
        events,
        node,
        node_changed: Notify::new(),
    });
    let index_writer = PodIndexWriter::default();
    let pods = index_writer.index();

    let services = snapshots.services.clone();
    let ambient = Ambient::open(context.clone(), pods.clone(), services, &records);
    let images = Images::new(images);
    let device_manager = open_device_manager(&context, &pods);
    let volumes = new_volume_manager(&context, &pods);
    let network = NodeNetwork::new(
        context.clone(),
        data_plane.clone(),
        &snapshots,
        policies,
        pod_cidr,
        ipv6,
    );
    network.clear_disabled_parts()?;

    let manager = PodManager {
        context: context.clone(),
        pods,
        runtime,
        network: Arc::new(network),
        images: Arc::new(images),
        ambient: Arc::new(ambient),
        device_manager: Arc::new(device_manager),
        dra: volumes.dra.clone(),
        volumes: Arc::new(volumes),
        references,
        tokens: context.tokens(),
        users: UserNamespaces::new(&context.config, &records),
        mounts: Default::default(),
        starts: Semaphore::new(cpus * STARTS_PER_CPU),
        has_faults: Notify::new(),
        cri_socket: GrpcSocket::new(context.config.data.join("cri"), "cri.sock"),
    };
    let inputs = TaskInputs {
        event_writer,
        pod_cidr_file,
        node_sender,
        feed,
        policy_snapshots: snapshots.policies,
        reference_changes,
        records,
        index_writer,
    };
    Ok((Arc::new(manager), inputs))
}

fn read_pod_checkpoints(data: &Path) -> Vec<Record> {
    checkpoint::records(data).unwrap_or_else(|error| {
        tracing::error!(%error, "failed to list the pod checkpoints written by the previous agent process");
        Vec::new()
    })
}

fn open_device_manager(context: &Arc<NodeContext>, pods: &Arc<PodIndex>) -> DeviceManager {
    let config = &context.config;
    DeviceManager {
        context: context.clone(),
        pods: pods.clone(),
        devices: Devices::open(
            &config.data,
            config.allocator.clone(),
            trireme_client::now(),
        ),
        registration: Default::default(),
        pod_resources: GrpcSocket::new(config.data.join("pod-resources"), "kubelet.sock"),
    }
}

fn new_volume_manager(context: &Arc<NodeContext>, pods: &Arc<PodIndex>) -> VolumeManager {
    let dra = DraManager {
        context: context.clone(),
        claims: Claims::new(pods.clone()),
    };
    VolumeManager {
        context: context.clone(),
        pods: pods.clone(),
        drivers: Drivers::new(context.tokens()),
        dra: Arc::new(dra),
    }
}
