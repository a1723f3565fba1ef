//! Starts and stops the node agent. [`run`] lists the steps: `subsystems` constructs the components, and `tasks` runs them.

mod subsystems;
mod tasks;

use crate::config::AgentConfig;
use crate::error::AgentError;
use crate::host::drift;
use crate::kubelet_api;
use crate::network::data_plane::supervisor::{Succession, Supervisor};
use crate::node::{allocatable, host_repair, shutdown};
use crate::pod::PodManager;
use tasks::Tasks;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use trireme_client::{Client, ClientConfig};
use trireme_container::{Runtime, RuntimeConfig};
use trireme_image::ImageStore;

/// Runs the agent until `stop_requested` is cancelled. Containers keep running afterwards.
pub(crate) async fn run(
    mut config: AgentConfig,
    stop_requested: CancellationToken,
) -> Result<(), AgentError> {
    validate(&config)?;
    let prepared = prepare_directories(&mut config)?;
    let (outcomes, outcome_reports) = drift::outcome_channel();
    let (data_plane, notices) = Supervisor::start(&config, outcomes.clone()).await?;

    let client = create_client(&config)?;
    let serving_tls = kubelet_api::tls(&config)?;
    let listener = bind_kubelet_api(&config).await?;
    let runtime = open_runtime(&config).await?;
    allocatable::enforce(&config);
    let images = open_image_store(&mut config).await?;
    // Most code that has run so far does not run again. It would count toward the RSS while the network feed loads.
    trireme_container::release_code_pages();

    let (manager, inputs) =
        subsystems::construct(config, client, runtime, images, &data_plane.inputs).await?;
    report_ready(&manager.context.config);

    let mut tasks = Tasks::new(manager);
    tasks.start_event_writer(inputs.event_writer);
    tasks.start_node_status(inputs.pod_cidr_file, inputs.node_sender);
    tasks.start_chaos();
    tasks.start_reachability_check();
    tasks.start_device_sockets();
    tasks.start_services(inputs.feed);
    tasks.start_cri_socket();
    tasks.start_load_balancers(notices);
    tasks.start_pod_network(inputs.policy_snapshots);
    tasks.start_host_repair(prepared, outcomes, outcome_reports);
    tasks.start_kubelet_api(listener, serving_tls);
    tasks.start_eviction();
    tasks.start_volumes(inputs.reference_changes);
    tasks.start_pods(inputs.records, inputs.index_writer);

    stop_requested.cancelled().await;
    let succession = handle_machine_shutdown(&tasks.manager).await;
    tasks.stop().await;
    data_plane.stop(succession).await;
    Ok(())
}

fn validate(config: &AgentConfig) -> Result<(), AgentError> {
    let invalid = |detail: String| AgentError::Config {
        name: config.name.clone(),
        detail,
    };
    if config.servers.is_empty() {
        return Err(invalid("no API server address is configured".to_owned()));
    }
    config
        .check_cidrs()
        .map_err(|error| invalid(error.to_string()))
}

/// Creates the node's directories, and makes the path of the data directory canonical.
fn prepare_directories(config: &mut AgentConfig) -> Result<host_repair::Prepared, AgentError> {
    std::fs::create_dir_all(&config.data)
        .map_err(|error| AgentError::io(format!("creating {}", config.data.display()), error))?;
    // Resolve symlinks, because the kernel lists mounts by their canonical paths.
    config.data = std::fs::canonicalize(&config.data)
        .map_err(|error| AgentError::io(format!("resolving {}", config.data.display()), error))?;
    host_repair::prepare(config)
        .map_err(|error| AgentError::io("creating the CSI plugin directories", error))
}

/// Creates the API client, and shares it with the agent's caller.
fn create_client(config: &AgentConfig) -> Result<Client, AgentError> {
    let tls = trireme_client::live_config(config.trust.clone(), config.identity.clone())
        .map_err(|error| AgentError::Tls(error.to_string()))?;
    let client_config = ClientConfig::new(config.servers.clone(), tls, "kubelet");
    let client = Client::with_known_servers(client_config, config.known_servers.clone())?;
    config.client.send_replace(Some(client.clone()));
    Ok(client)
}

async fn bind_kubelet_api(config: &AgentConfig) -> Result<TcpListener, AgentError> {
    TcpListener::bind(config.listen)
        .await
        .map_err(|error| AgentError::io(format!("listening on {}", config.listen), error))
}

async fn open_runtime(config: &AgentConfig) -> Result<Runtime, AgentError> {
    let runtime_config = RuntimeConfig {
        state_dir: config.data.join("runtime"),
        cgroup_root: config.cgroup_root.clone(),
        shim_binary: config.shim_binary.clone(),
        shim_args: config.shim_args.clone(),
    };
    Ok(Runtime::open(runtime_config).await?)
}

/// Opens the image store, and moves the built-in images into it, so that they no longer have to be kept in memory.
async fn open_image_store(config: &mut AgentConfig) -> Result<ImageStore, AgentError> {
    let images = ImageStore::open(&config.data.join("images"), config.registries.clone()).await?;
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
    Ok(images)
}

fn report_ready(config: &AgentConfig) {
    tracing::info!(node = config.name, listen = %config.listen, "node agent started");
    config.ready.notify_one();
}

/// Terminates the pods if the machine is shutting down, which needs the agent's tasks. Returns what runs the data plane next.
async fn handle_machine_shutdown(manager: &PodManager) -> Succession {
    if !shutdown::is_machine_stopping().await {
        return Succession::Standby;
    }
    let grace_period = manager.context.config.shutdown_grace_period;
    shutdown::terminate_pods(&manager.pods, &manager.network, grace_period).await;
    Succession::None
}
