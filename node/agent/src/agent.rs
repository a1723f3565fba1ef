//! The parts that every task of the agent shares, and their start and end.

use crate::balancers::{self, Candidates};
use crate::config::AgentConfig;
use crate::devices::claims::Claims;
use crate::devices::{self, Devices};
use crate::error::AgentError;
use crate::events::{self, EventRecorder};
use crate::images::Images;
use crate::intercept::ambient::{self, Ambient};
use crate::ipv6::{self, Ipv6};
use crate::pods::{self, Pods};
use crate::policies::{self, Policies};
use crate::references::References;
use crate::services::host_port::HostPorts;
use crate::services::{self, Published, Services};
use crate::token::Tokens;
use crate::users::PodUsers;
use crate::volumes::csi::{self, Drivers};
use crate::{eviction, firewall, garbage, peers, plugins, registration, server, store, volumes};
use k8s_openapi::api::core::v1::Node;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use trireme_client::{Client, ClientConfig};
use trireme_container::{Runtime, RuntimeConfig};
use trireme_image::{ImageStore, Registries};
use trireme_model::quantity::Quantity;
use trireme_network::dns::{self, Snapshot};
use trireme_network::{Address, AddressPool, Addresses, Cidr, PodNetwork, PodNetworkConfig};

/// Containers started at once: each is a few tens of milliseconds of CPU in fork, mounts and
/// cgroups; more at once only makes all of them slower.
const STARTS_PER_CPU: usize = 4;
/// How long tasks get to end when the agent does.
const SHUTDOWN: Duration = Duration::from_secs(5);

/// What the tasks of an agent share.
pub(crate) struct Agent {
    pub config: AgentConfig,
    pub client: Client,
    pub runtime: Runtime,
    pub images: Images,
    pub devices: Devices,
    /// Who prepares the devices that pods claim.
    pub claims: Claims,
    pub network: PodNetwork,
    pub references: References,
    pub tokens: Tokens,
    /// Who mounts volumes for pods.
    pub drivers: Drivers,
    pub users: PodUsers,
    pub events: EventRecorder,
    pub services: watch::Receiver<Arc<Services>>,
    /// Ports of this node that lead to its pods.
    pub host_ports: watch::Sender<HostPorts>,
    /// Nodes that may answer for load balancers' addresses.
    pub candidates: watch::Sender<Candidates>,
    /// Who may speak with its pods.
    pub policies: Policies,
    /// Which of its pods the node's proxy serves.
    pub ambient: Ambient,
    /// This node's own object.
    pub node: watch::Receiver<Option<Arc<Node>>>,
    /// Somebody wants the node's status looked at now.
    pub node_changed: Notify,
    pub starts: Semaphore,
    pub pods: Pods,
    /// Held by whoever gives room of the node to a pod.
    pub room: tokio::sync::Mutex<()>,
    /// A pod wants more or less, or has given something back.
    pub room_changed: Notify,
    pool: Mutex<Option<AddressPool>>,
    /// Where pods have no IPv4, whose pool says their place in both ranges otherwise.
    ipv6_pool: Mutex<Option<AddressPool<Ipv6Addr>>>,
    /// The node's pod range of IPv4, also while the API is away.
    range: watch::Sender<Option<Cidr>>,
    /// Where the cluster has it.
    pub ipv6: watch::Sender<Option<Ipv6>>,
    problems: Mutex<BTreeMap<&'static str, String>>,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic while holding one of these leaves a consistent value.
    mutex.lock().unwrap_or_else(|poison| poison.into_inner())
}

impl Agent {
    /// The node's own addresses; of the second nobody hears unless the cluster has its family.
    pub fn addresses(&self) -> Addresses {
        let first = self.config.internal_ip;
        let has_both = self.ipv6.borrow().is_some() && self.config.ipv4_ranges().is_some();
        let second = self.config.second_ip.filter(|_| has_both);
        Addresses { first, second }
    }

    /// Whether the node has a range of each family that its pods cannot do without.
    fn has_ranges(&self) -> bool {
        (self.range.borrow().is_some() || self.config.ipv4_ranges().is_none())
            && (self.ipv6.borrow().is_some() || self.config.internal_ip.is_ipv4())
    }

    /// Waits until the node has its pod ranges, and answers that of IPv4: none where the cluster has IPv6 alone.
    pub async fn pod_cidr(&self) -> Option<Cidr> {
        let (mut range, mut ipv6) = (self.range.subscribe(), self.ipv6.subscribe());
        while !self.has_ranges() {
            // The senders are the agent's own, which outlives this.
            tokio::select! {
                _ = range.changed() => {}
                _ = ipv6.changed() => {}
            }
        }
        *range.borrow()
    }

    /// Takes an address of each family for a pod; waits until the node has its ranges.
    pub async fn allocate(&self, uid: &str) -> Result<Addresses, String> {
        let range = self.pod_cidr().await;
        let ipv6 = *self.ipv6.borrow();
        let Some(range) = range else {
            let range = ipv6.ok_or("the node has no pod range")?.pods;
            let mut pool = lock(&self.ipv6_pool);
            let taken = self.pool_of(&mut pool, range)?.allocate(uid);
            return Ok(taken.map_err(|error| error.to_string())?.into());
        };
        let mut pool = lock(&self.pool);
        let pool = self.pool_of(&mut pool, range)?;
        let ipv4 = pool.allocate(uid).map_err(|error| error.to_string())?;
        let (first, second) = match ipv6.and_then(|ipv6| pool.beside(ipv4, ipv6.pods)) {
            Some(ipv6) if self.config.internal_ip.is_ipv6() => (ipv6.into(), Some(ipv4.into())),
            ipv6 => (ipv4.into(), ipv6.map(Into::into)),
        };
        Ok(Addresses { first, second })
    }

    /// The pool of a range, made from the pods that exist where it is not the one that was kept.
    fn pool_of<'a, A: Address>(
        &self,
        kept: &'a mut Option<AddressPool<A>>,
        range: Cidr<A>,
    ) -> Result<&'a mut AddressPool<A>, String> {
        if let Some(pool) = kept.take_if(|pool| pool.range() == range) {
            return Ok(kept.insert(pool));
        }
        let existing = self.network.list().map_err(|error| error.to_string())?;
        let taken = existing
            .into_iter()
            .filter_map(|a| Some((A::among(&a.address?)?, a.pod_uid)));
        let pool = AddressPool::new(range, taken).map_err(|error| error.to_string())?;
        Ok(kept.insert(pool))
    }

    /// Gives a pod's addresses back.
    pub fn release(&self, uid: &str) {
        if let Some(pool) = lock(&self.pool).as_mut() {
            pool.release(uid);
        }
        if let Some(pool) = lock(&self.ipv6_pool).as_mut() {
            pool.release(uid);
        }
    }

    /// Something that keeps the node from being ready, or that it is over.
    pub fn set_network_problem(&self, part: &'static str, problem: Option<String>) {
        let mut problems = lock(&self.problems);
        let before = problems.clone();
        match problem {
            Some(problem) => problems.insert(part, problem),
            None => problems.remove(part),
        };
        if *problems != before {
            self.node_changed.notify_one();
        }
    }

    /// Why the node is not ready, if it is not.
    pub fn network_problem(&self) -> Option<String> {
        let problems = lock(&self.problems);
        let all: Vec<String> = problems
            .iter()
            .map(|(part, problem)| format!("{part}: {problem}"))
            .collect();
        (!all.is_empty()).then(|| all.join("; "))
    }

    fn allocatable(&self, name: &str) -> Option<Quantity> {
        let node = self.node.borrow().clone()?;
        let text = node
            .status
            .as_ref()?
            .allocatable
            .as_ref()?
            .get(name)?
            .0
            .clone();
        Quantity::parse(&text).ok()
    }

    pub fn node_cpu_milli(&self) -> i128 {
        let cpus = std::thread::available_parallelism().map_or(1, |n| n.get() as i128);
        self.allocatable("cpu").map_or(cpus * 1000, |q| q.milli())
    }

    pub fn node_memory_bytes(&self) -> i128 {
        self.allocatable("memory").map_or_else(
            || crate::machine::memory_bytes().map_or(0, |(_, total)| i128::from(total)),
            |q| q.value(),
        )
    }

    pub fn node_storage_bytes(&self) -> i128 {
        self.allocatable("ephemeral-storage")
            .map_or(0, |q| q.value())
    }
}

fn registries(config: &AgentConfig) -> Result<Registries, AgentError> {
    match &config.registries {
        Some(path) => Ok(Registries::load(path)?),
        None => Ok(Registries::default()),
    }
}

/// Takes the images out of the configuration: the store has them from here on, the agent's memory
/// does not.
async fn import_builtin(config: &mut AgentConfig, images: &ImageStore) -> Result<(), AgentError> {
    for image in std::mem::take(&mut config.builtin_images) {
        let parsed =
            crate::builtin::config(&image.config).map_err(|detail| AgentError::Config {
                name: config.name.clone(),
                detail: format!("built-in image {}: {detail}", image.reference),
            })?;
        images
            .import_builtin(&image.reference, &parsed, &image.layer)
            .await?;
    }
    Ok(())
}

async fn start_dns(
    config: &AgentConfig,
    names: watch::Receiver<Arc<Snapshot>>,
) -> Result<dns::Server, AgentError> {
    let address = config.cluster_dns;
    let claimed = tokio::task::spawn_blocking(move || dns::claim_address(address)).await;
    claimed.map_err(|error| {
        AgentError::io("claiming the DNS address", std::io::Error::other(error))
    })??;
    let resolv = std::fs::read_to_string(&config.resolv_conf).unwrap_or_default();
    let server = dns::ServerConfig {
        address: SocketAddr::from((address, 53)),
        upstreams: dns::upstreams(&resolv, address),
    };
    dns::Server::start(server, names)
        .await
        .map_err(|error| AgentError::io("starting cluster DNS", std::io::Error::other(error)))
}

/// Runs an agent until `shutdown`; containers go on running afterwards.
pub(crate) async fn run(
    mut config: AgentConfig,
    shutdown: CancellationToken,
) -> Result<(), AgentError> {
    if config.servers.is_empty() {
        return Err(AgentError::Config {
            name: config.name,
            detail: "no API server address is given".to_owned(),
        });
    }
    if let Err(detail) = config.check_ranges() {
        let name = config.name;
        return Err(AgentError::Config { name, detail });
    }
    std::fs::create_dir_all(&config.data)
        .map_err(|error| AgentError::io(format!("creating {}", config.data.display()), error))?;
    // The kernel lists mounts by their real paths.
    config.data = std::fs::canonicalize(&config.data)
        .map_err(|error| AgentError::io(format!("finding {}", config.data.display()), error))?;
    if let Err(error) = trireme_container::share(&config.data) {
        tracing::warn!(%error, "storage drivers will mount nothing until this node starts without pods");
    }
    plugins::prepare(&config.data)
        .map_err(|error| AgentError::io("making the directories of storage drivers", error))?;
    if let Err(error) = std::fs::create_dir_all(&config.manifests) {
        let directory = config.manifests.display();
        tracing::warn!(%directory, %error, "the directory of static pods could not be made");
    }
    let tls = trireme_client::live_config(config.trust.clone(), config.identity.clone())
        .map_err(|error| AgentError::Tls(error.to_string()))?;
    let client = ClientConfig::new(config.servers.clone(), tls, "kubelet");
    let client = Client::with_known_servers(client, config.known_servers.clone())?;
    let serving = server::tls(&config)?;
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
    let images = ImageStore::open(&config.data.join("images"), registries(&config)?).await?;
    import_builtin(&mut config, &images).await?;
    let network = PodNetworkConfig {
        directory: config.data.join("netns"),
        node_ip: Ipv4Addr::of(config.internal_ip).unwrap_or(Ipv4Addr::UNSPECIFIED),
        mtu: None,
    };
    let network = tokio::task::spawn_blocking(move || PodNetwork::new(network))
        .await
        .map_err(|error| {
            AgentError::io("preparing pods' networks", std::io::Error::other(error))
        })??;
    let (view, services) = watch::channel(Arc::new(Services::default()));
    let (names, names_receiver) =
        watch::channel(Arc::new(Snapshot::new(&config.cluster_domain, Vec::new())));
    let dns = start_dns(&config, names_receiver).await?;
    let (events, event_writer) = events::channel(client.clone(), &config.name);
    let (references, reference_changes) = References::new(client.clone());
    let (node_sender, node) = watch::channel(None);
    let range_file = config.data.join("pod-cidr.json");
    let range: Option<Cidr> =
        store::read_json::<String>(&range_file).and_then(|text| text.parse().ok());
    let ipv6 = ipv6::kept(&config.data).await;
    let records = store::records(&config.data).unwrap_or_else(|error| {
        tracing::error!(%error, "the pods of an earlier agent could not be listed");
        Vec::new()
    });
    let cpus = std::thread::available_parallelism().map_or(1, |n| n.get());
    let agent = Arc::new(Agent {
        tokens: Tokens::new(client.clone()),
        ambient: Ambient::open(&config.data, client.clone(), &records),
        drivers: Drivers::new(client.clone()),
        images: Images::new(images),
        devices: Devices::open(&config.data, trireme_client::now()),
        claims: Claims::default(),
        starts: Semaphore::new(cpus * STARTS_PER_CPU),
        pods: Pods::default(),
        room: tokio::sync::Mutex::default(),
        room_changed: Notify::new(),
        pool: Mutex::new(None),
        ipv6_pool: Mutex::new(None),
        range: watch::channel(range).0,
        ipv6: watch::channel(ipv6).0,
        problems: Mutex::new(BTreeMap::new()),
        node_changed: Notify::new(),
        client,
        runtime,
        network,
        references,
        events,
        services,
        host_ports: watch::channel(HostPorts::default()).0,
        candidates: watch::channel(Candidates::default()).0,
        policies: Policies::new(&records),
        users: PodUsers::new(&config, &records),
        node,
        config,
    });
    tracing::info!(node = agent.config.name, listen = %agent.config.listen, "node agent started");
    agent.config.ready.notify_one();

    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(event_writer.run());
    tasks.spawn(follow_range(agent.clone(), range_file, shutdown.clone()));
    tasks.spawn(registration::follow_node(
        agent.clone(),
        node_sender,
        shutdown.clone(),
    ));
    tasks.spawn(registration::keep_status(agent.clone(), shutdown.clone()));
    tasks.spawn(registration::keep_lease(agent.clone(), shutdown.clone()));
    tasks.spawn(devices::registration::serve(
        agent.clone(),
        shutdown.clone(),
    ));
    tasks.spawn(services::follow(
        agent.clone(),
        Published { view, names },
        shutdown.clone(),
    ));
    tasks.spawn(services::health::serve(agent.clone(), shutdown.clone()));
    tasks.spawn(peers::follow(agent.clone(), shutdown.clone()));
    tasks.spawn(balancers::follow(agent.clone(), shutdown.clone()));
    tasks.spawn(policies::follow(agent.clone(), shutdown.clone()));
    tasks.spawn(ambient::follow(agent.clone(), shutdown.clone()));
    tasks.spawn(firewall::keep_told(agent.clone(), shutdown.clone()));
    tasks.spawn(server::serve(
        agent.clone(),
        listener,
        serving,
        shutdown.clone(),
    ));
    tasks.spawn(garbage::collect(agent.clone(), shutdown.clone()));
    tasks.spawn(eviction::watch(agent.clone(), shutdown.clone()));
    tasks.spawn(volumes::reclaim::follow(agent.clone(), shutdown.clone()));
    tasks.spawn(plugins::follow(agent.clone(), shutdown.clone()));
    tasks.spawn(csi::renewal::keep(agent.clone(), shutdown.clone()));
    tasks.spawn(pods::follow(
        agent.clone(),
        records,
        reference_changes,
        shutdown.clone(),
    ));

    shutdown.cancelled().await;
    let ended = tokio::time::timeout(SHUTDOWN, async {
        // The event writer ends with the agent's last holder.
        drop(agent);
        while let Some(result) = tasks.join_next().await {
            if let Err(error) = result {
                tracing::error!(%error, "a task of the agent failed");
            }
        }
    })
    .await;
    if ended.is_err() {
        tracing::warn!(
            left = tasks.len(),
            "tasks did not end in time and are cut off"
        );
        tasks.shutdown().await;
    }
    dns.shutdown().await;
    Ok(())
}

/// That of a node's pod ranges, wherever it stands among them.
fn ipv4_range(node: &Node) -> Option<String> {
    let spec = node.spec.as_ref()?;
    let mut all = spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten());
    all.find(|range| !range.contains(':')).cloned()
}

/// Keeps the node's pod ranges, on disk too.
async fn follow_range(agent: Arc<Agent>, file: PathBuf, shutdown: CancellationToken) {
    let mut node = agent.node.clone();
    loop {
        let now = node.borrow_and_update().clone();
        if let Some(now) = &now {
            // First: pods that wait for the range of IPv4 are to have both.
            ipv6::learn(&agent, now).await;
        }
        let text = now.and_then(|node| ipv4_range(&node));
        if let Some(text) = text.filter(|_| agent.config.ipv4_ranges().is_some()) {
            match text.parse::<Cidr>() {
                Ok(cidr) => {
                    let new = agent
                        .range
                        .send_if_modified(|range| range.replace(cidr) != Some(cidr));
                    if new && let Err(error) = store::write_json(&file, &text) {
                        tracing::warn!(%error, "the node's pod range was not kept");
                    }
                }
                Err(error) => tracing::warn!(text, %error, "the node's pod range cannot be read"),
            }
        }
        let lacking = (!agent.has_ranges()).then_some("the node has no pod address range yet");
        agent.set_network_problem("network", lacking.map(str::to_owned));
        tokio::select! {
            changed = node.changed() => if changed.is_err() { return },
            () = shutdown.cancelled() => return,
        }
    }
}
