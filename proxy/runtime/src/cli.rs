//! The proxy's entry point: command-line arguments, environment variables (with Istio's names), worker startup and
//! graceful shutdown.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, bail};
use prost::Message as _;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::runtime::{Builder, LocalOptions};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_atomic_file::ServersFile;
use trireme_http_codec::Drain;
use trireme_proxy_core::config::Snapshot;
use trireme_proxy_xds::node::NodeMetadata;
use trireme_proxy_xds::pb::envoy::config::core::v3::node::UserAgentVersionType;
use trireme_proxy_xds::pb::envoy::config::core::v3::{Locality, Node};
use trireme_proxy_xds::pb::envoy::service::discovery::v3::DiscoveryResponse;
use trireme_proxy_xds::{NodeId, NodeType, parse};

use crate::app_metrics::AppMetrics;
use crate::identity::{workload_api, write_files};
use crate::net::{Net, Resolver, System};
use crate::shared::Shared;
use crate::telemetry::istio::Peer;
use crate::worker::Worker;
use crate::{admin, admin_client, node_proxy, xds};

/// The text of `trireme-proxy --help`.
pub const USAGE: &str = "usage: trireme-proxy [proxy] sidecar|router|static FILE|node DIRECTORY [OPTIONS]

Modes:
  sidecar    Run as a workload's sidecar. Reads its identity from the variables that sidecar injection
             sets: POD_NAME, POD_NAMESPACE, INSTANCE_IP, SERVICE_ACCOUNT, DISCOVERY_ADDRESS, ISTIO_META_*
  router     Run as a gateway. Reads the same variables as a sidecar
  static     Serve the configuration in FILE, a protobuf-encoded envoy.service.discovery.v3.DiscoveryResponse
  node       Run as the ambient node proxy for the pods that the node agent enrolls in DIRECTORY. Takes no options

Options:
  --concurrency N       Number of worker threads [default: PROXY_CONCURRENCY, or 1]
  --admin ADDRESS       Address of the admin interface, or `none` [default: 127.0.0.1:15000]
  --status ADDRESS      Address for /healthz/ready [default: 0.0.0.0:15021]
  --metrics ADDRESS     Address for /stats/prometheus [default: 0.0.0.0:15090]
  --agent ADDRESS       Address for both of those paths and for POST /quitquitquit from localhost
                        [default: 0.0.0.0:15020; `none` in static mode]
  --discovery A,B       Control plane servers, as host:port [default: DISCOVERY_ADDRESS]
  --state-file FILE     File that persists the list of servers across restarts
                        [default: a file in ~/.local/state/trireme; `none` in a pod]
  --ca-file FILE        CA bundle that verifies the servers, or `none` for plaintext
                        [default: /var/run/secrets/istio/root-cert.pem]
  --token FILE          Token that authenticates this proxy [default: /var/run/secrets/tokens/istio-token]
  --workload-api FILE   Socket for the SPIFFE Workload API, served if its directory exists
                        [default: /var/run/secrets/workload-spiffe-uds/socket]
  --drain SECONDS       Time that open connections get to finish during graceful shutdown
                        [default: TERMINATION_DRAIN_DURATION_SECONDS, or 5]

Environment:
  OUTPUT_CERTS          Directory to which the proxy writes cert-chain.pem and root-cert.pem
  PROXY_LOG             Log level: error, warn, info, debug or trace

Example:
  trireme-proxy static config.pb --concurrency 2 --admin 127.0.0.1:15000";

/// Maximum number of worker threads. A higher `concurrency` setting is assumed to be a configuration mistake.
const MAX_CONCURRENCY: usize = 64;
/// Default drain duration, as in Istio's `terminationDrainDuration`.
const DEFAULT_DRAIN_DURATION: Duration = Duration::from_secs(5);
/// Minimum time for which a gateway keeps accepting connections after shutdown begins. This gives all nodes time to
/// stop routing traffic to the gateway.
const MIN_ROUTER_DRAIN_DURATION: Duration = Duration::from_secs(2);
/// Interval at which the remaining connections are counted while draining.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which the proxy resynchronizes its wall-clock time with the system clock, which may have been adjusted.
/// A short delay in noticing an adjustment is harmless, because JWT validation tolerates one minute of clock skew.
const CLOCK_SYNC_INTERVAL: Duration = Duration::from_secs(20);
/// Stack size of a worker thread. Task state lives on the heap, so a small stack is enough.
pub(crate) const WORKER_STACK_BYTES: usize = 1024 * 1024;

/// The mode selected on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Role {
    Member(NodeType),
    Static(PathBuf),
}

#[derive(Clone, Debug)]
struct Options {
    role: Role,
    concurrency: usize,
    admin: Option<SocketAddr>,
    status: Option<SocketAddr>,
    metrics: Option<SocketAddr>,
    agent: Option<SocketAddr>,
    discovery: Option<String>,
    state_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    token: Option<PathBuf>,
    workload_api: PathBuf,
    drain: Duration,
}

fn address(text: &str) -> anyhow::Result<Option<SocketAddr>> {
    if text == "none" {
        return Ok(None);
    }
    text.parse()
        .map(Some)
        .with_context(|| format!("invalid address {text:?}: expected ADDRESS:PORT or `none`"))
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn options(args: impl IntoIterator<Item = String>) -> anyhow::Result<Options> {
    let mut arguments = args.into_iter().peekable();
    arguments.next_if(|argument| argument == "proxy");
    let role = match arguments.next().as_deref() {
        Some("sidecar") => Role::Member(NodeType::Sidecar),
        Some("router") => Role::Member(NodeType::Router),
        Some("static") => Role::Static(
            arguments
                .next()
                .context("`static` requires a FILE argument")?
                .into(),
        ),
        Some("--help" | "-h") | None => bail!("{USAGE}"),
        Some(other) => {
            bail!(
                "unknown mode {other:?}: expected sidecar, router, static FILE or node DIRECTORY\n{USAGE}"
            )
        }
    };

    let mut parsed = Options {
        agent: matches!(role, Role::Member(_))
            .then(|| SocketAddr::from((Ipv4Addr::UNSPECIFIED, 15020))),
        role,
        concurrency: variable("PROXY_CONCURRENCY")
            .and_then(|text| text.parse().ok())
            .unwrap_or(1),
        admin: Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 15000))),
        status: Some(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 15021))),
        metrics: Some(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 15090))),
        discovery: variable("DISCOVERY_ADDRESS"),
        state_file: None,
        ca_file: Some("/var/run/secrets/istio/root-cert.pem".into()),
        token: Some("/var/run/secrets/tokens/istio-token".into()),
        workload_api: workload_api::SOCKET.into(),
        drain: variable("TERMINATION_DRAIN_DURATION_SECONDS")
            .and_then(|text| text.parse().ok())
            .map_or(DEFAULT_DRAIN_DURATION, Duration::from_secs),
    };
    while let Some(argument) = arguments.next() {
        let (name, value) = match argument.split_once('=') {
            Some((name, value)) => (name.to_owned(), value.to_owned()),
            None => {
                let value = arguments
                    .next()
                    .with_context(|| format!("{argument} requires a value"))?;
                (argument, value)
            }
        };
        match name.as_str() {
            "--concurrency" => {
                parsed.concurrency = value
                    .parse()
                    .with_context(|| format!("invalid value for --concurrency: {value}"))?;
            }
            "--admin" => parsed.admin = address(&value)?,
            "--status" => parsed.status = address(&value)?,
            "--metrics" => parsed.metrics = address(&value)?,
            "--agent" => parsed.agent = address(&value)?,
            "--discovery" => parsed.discovery = Some(value),
            "--state-file" => parsed.state_file = Some(value.into()),
            // `--authorities` is an alias for `--ca-file`, kept for compatibility with earlier releases.
            "--ca-file" | "--authorities" => {
                parsed.ca_file =
                    Some(value.into()).filter(|file: &PathBuf| file.as_os_str() != "none")
            }
            "--token" => {
                parsed.token =
                    Some(value.into()).filter(|file: &PathBuf| file.as_os_str() != "none")
            }
            "--workload-api" => parsed.workload_api = value.into(),
            "--drain" => {
                let seconds = value
                    .parse()
                    .with_context(|| format!("invalid value for --drain: {value}"))?;
                parsed.drain = Duration::from_secs(seconds);
            }
            other => bail!("unknown option {other}\n{USAGE}"),
        }
    }
    parsed.concurrency = parsed.concurrency.clamp(1, MAX_CONCURRENCY);
    Ok(parsed)
}

/// Parses labels in the downward API's format: `name="value"` lines with Go-quoted values.
fn labels(text: &str) -> BTreeMap<String, String> {
    let lines = text.lines().filter_map(|line| {
        let (name, value) = line.split_once('=')?;
        let value: String = serde_json::from_str(value).ok()?;
        Some((name.to_owned(), value))
    });
    lines.collect()
}

/// Identifies a proxy: the `Node` message that it sends in xDS requests, the metadata of its workload, and its IP
/// address.
pub(crate) struct Identity {
    pub node: Node,
    pub peer: Peer,
    pub address: IpAddr,
}

/// Builds a proxy's identity from the pod's labels and the environment variables that sidecar injection sets.
pub(crate) fn identity(
    node_type: NodeType,
    variable: &dyn Fn(&str) -> Option<String>,
    labels: BTreeMap<String, String>,
) -> anyhow::Result<Identity> {
    let require = |name: &str| {
        variable(name).with_context(|| format!("the environment variable {name} is not set"))
    };
    let namespace = require("POD_NAMESPACE")?;
    let pod = require("POD_NAME")?;
    let address = require("INSTANCE_IP")?;
    let address: IpAddr = address
        .parse()
        .with_context(|| format!("INSTANCE_IP {address:?} is not an IP address"))?;
    let domain = variable("CLUSTER_DOMAIN").unwrap_or_else(|| "cluster.local".into());
    let id = NodeId {
        node_type,
        address,
        pod: pod.clone(),
        namespace: namespace.clone(),
        domain: format!("{namespace}.svc.{domain}"),
    };

    let metadata = NodeMetadata {
        name: pod.clone(),
        namespace: namespace.clone(),
        labels,
        service_account: variable("SERVICE_ACCOUNT").unwrap_or_default(),
        node_name: variable("ISTIO_META_NODE_NAME")
            .or_else(|| variable("NODE_NAME"))
            .unwrap_or_default(),
        cluster_id: variable("ISTIO_META_CLUSTER_ID").unwrap_or_else(|| "Kubernetes".into()),
        workload_name: variable("ISTIO_META_WORKLOAD_NAME").unwrap_or_default(),
        generator: String::new(),
    };

    let label = |names: &[&str]| {
        names
            .iter()
            .find_map(|name| metadata.labels.get(*name).cloned())
            .unwrap_or_default()
    };
    let workload = if metadata.workload_name.is_empty() {
        pod
    } else {
        metadata.workload_name.clone()
    };

    let canonical = label(&[
        "service.istio.io/canonical-name",
        "app.kubernetes.io/name",
        "app",
    ]);
    let revision = label(&[
        "service.istio.io/canonical-revision",
        "app.kubernetes.io/version",
        "version",
    ]);
    let peer = Peer {
        canonical_service: if canonical.is_empty() {
            workload.clone()
        } else {
            canonical
        },
        canonical_revision: if revision.is_empty() {
            "latest".into()
        } else {
            revision
        },
        app: label(&["app"]),
        version: label(&["version"]),
        workload,
        namespace: namespace.clone(),
        cluster: metadata.cluster_id.clone(),
    };

    let locality = variable("ISTIO_META_LOCALITY").map(|text| {
        let mut parts = text.split('/').map(str::to_owned);
        Locality {
            region: parts.next().unwrap_or_default(),
            zone: parts.next().unwrap_or_default(),
            sub_zone: parts.next().unwrap_or_default(),
        }
    });
    let cluster = format!("{}.{namespace}", peer.canonical_service);
    Ok(Identity {
        node: Node {
            user_agent_name: "trireme-proxy".to_owned(),
            user_agent_version_type: Some(UserAgentVersionType::UserAgentVersion(
                env!("CARGO_PKG_VERSION").to_owned(),
            )),
            ..trireme_proxy_xds::node::node(&id, &metadata, &cluster, locality)
        },
        peer,
        address,
    })
}

/// Reads a static configuration.
///
/// # Errors
/// Fails if the file cannot be read or contains an invalid resource.
fn from_file(file: &Path) -> anyhow::Result<Snapshot> {
    let bytes =
        std::fs::read(file).with_context(|| format!("failed to read {}", file.display()))?;
    let response = DiscoveryResponse::decode(bytes.as_slice())
        .with_context(|| format!("failed to decode {} as a DiscoveryResponse", file.display()))?;
    let mut resources = xds::ResourceStore::default();
    for any in &response.resources {
        resources.put(parse::resource(any)?);
    }
    Ok(Snapshot::default().with(&resources.update(&Snapshot::default())))
}

pub(crate) fn unix_nanos() -> u64 {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// Sets up logging to stderr. Access logs go to stdout, so they stay separate from the proxy's own log.
fn start_logging() {
    let level = variable("PROXY_LOG")
        .and_then(|text| text.parse().ok())
        .unwrap_or(tracing::Level::INFO);
    // In tests, another subscriber may already be installed.
    let _ = tracing_subscriber::fmt()
        .with_max_level(level)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_target(false)
        .try_init();
}

/// Raises the soft file descriptor limit, which is often 1,024, to the hard limit.
fn raise_fd_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "failed to raise the limit of open files");
    }
}

/// Disables transparent huge pages. A proxy's heap is only a few MiB, so huge pages would mostly waste memory, and that
/// waste would be repeated for the proxy of every workload.
pub fn without_huge_pages() {
    let _ = nix::sys::prctl::set_thp_disable(true);
}

/// Runs the proxy, or the `pilot-agent` admin client if the binary was invoked under that name.
pub fn main_by_name(args: impl IntoIterator<Item = String>) -> ExitCode {
    let mut args = args.into_iter();
    let name = args.next().unwrap_or_default();
    if Path::new(&name)
        .file_name()
        .is_none_or(|name| name != admin_client::AGENT)
    {
        return main(args);
    }
    let response = admin_client::run(&args.collect::<Vec<_>>());
    let result = response.and_then(|text| Ok(std::io::stdout().write_all(&text)?));
    exit_code(result)
}

fn exit_code(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("trireme-proxy: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the proxy. `args` excludes the binary's name.
pub fn main(args: impl IntoIterator<Item = String>) -> ExitCode {
    without_huge_pages();
    start_logging();
    raise_fd_limit();
    let _ = crate::tls::crypto_provider().install_default();
    let arguments: Vec<String> = args.into_iter().collect();
    let argument_refs: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if let ["node", directory] | ["proxy", "node", directory] = argument_refs[..] {
        return exit_code(
            runtime().and_then(|runtime| runtime.block_on(node_proxy::run(Path::new(directory)))),
        );
    }
    exit_code(options(arguments).and_then(run))
}

pub(crate) fn runtime() -> anyhow::Result<tokio::runtime::LocalRuntime> {
    let runtime = crate::poll_coalescing::install(&mut Builder::new_current_thread())
        .enable_all()
        .build_local(LocalOptions::default())
        .context("failed to start the worker runtime")?;
    runtime.spawn_local(crate::net::write_batch::run());
    Ok(runtime)
}

fn run(options: Options) -> anyhow::Result<()> {
    let runtime = runtime()?;
    runtime.block_on(serve(options))
}

async fn serve(options: Options) -> anyhow::Result<()> {
    let (node, shared) = match &options.role {
        Role::Member(node_type) => {
            let content = std::fs::read_to_string("/etc/istio/pod/labels").unwrap_or_default();
            let identity = identity(*node_type, &variable, labels(&content))?;
            let shared = Shared::new(identity.peer, rand::random(), unix_nanos());
            let _ = shared.node_address.set(identity.address);
            (Some(identity.node), shared)
        }
        Role::Static(file) => {
            let snapshot = from_file(file)?;
            let shared = Shared::new(Peer::default(), rand::random(), unix_nanos());
            shared.replace(snapshot);
            shared.configured();
            (None, shared)
        }
    };

    let net: Rc<dyn Net> = Rc::new(System);
    let stop = CancellationToken::new();
    let drain = Drain::new();
    let mut threads = Vec::new();
    for number in 1..options.concurrency {
        let shared = shared.clone();
        let stop = stop.clone();
        let drain = drain.clone();
        let thread = std::thread::Builder::new()
            .name(format!("worker-{number}"))
            .stack_size(WORKER_STACK_BYTES);
        threads.push(thread.spawn(move || -> anyhow::Result<()> {
            let runtime = self::runtime()?;
            runtime.block_on(async {
                let worker = Worker::new(shared, Rc::new(System), drain);
                worker.run(stop.cancelled()).await;
            });
            Ok(())
        })?);
    }

    let worker = Worker::new(shared.clone(), net.clone(), drain.clone());
    let control = admin::Control {
        shared: shared.clone(),
        drain: drain.clone(),
        quit: CancellationToken::new(),
        app_metrics: variable("ISTIO_PROMETHEUS_ANNOTATIONS")
            .and_then(|text| AppMetrics::parse(&text)),
    };
    for (address, scope) in [
        (options.admin, admin::Scope::All),
        (options.status, admin::Scope::Health),
        (options.metrics, admin::Scope::Metrics),
        (options.agent, admin::Scope::Agent),
    ] {
        if let Some(address) = address {
            admin::listen(&net, address, scope, &control)
                .await
                .with_context(|| format!("failed to listen on {address}"))?;
        }
    }

    crate::spawn_background(&shared, &net);
    if options.role == Role::Member(NodeType::Sidecar)
        && variable("ISTIO_META_DNS_CAPTURE").is_some_and(|value| value == "true")
        && let Some(upstream) = Resolver::system().first_server()
    {
        let server = crate::dns_capture::listen(shared.clone(), upstream).await;
        tokio::task::spawn_local(server.context("failed to listen for DNS capture")?);
    }

    tokio::task::spawn_local(sync_clock(shared.clone()));
    if let (Some(node), Some(discovery)) = (node, &options.discovery) {
        expose_identity(&shared, &options.workload_api);
        let servers: Vec<String> = discovery
            .split(',')
            .map(str::trim)
            .filter(|one| !one.is_empty())
            .map(str::to_owned)
            .collect();
        let state_file = match options.state_file.clone() {
            Some(file) => Some(file).filter(|file| file.as_os_str() != "none"),
            // Use no state file by default when the proxy runs in a pod. The state file stores the addresses of the
            // known control plane servers. A proxy in a pod instead connects through the `kubernetes` Service, whose
            // endpoints are always current.
            None if variable("KUBERNETES_SERVICE_HOST").is_some() => None,
            None => Some(ServersFile::default_path("proxy", &servers)),
        };
        let options = xds::Options {
            servers,
            ca_file: options.ca_file.clone(),
            server_name: None,
            token: options.token.clone(),
            node,
        };
        let client = xds::run_tracking_members(shared.clone(), net.clone(), options, state_file);
        tokio::task::spawn_local(client);
    } else if matches!(options.role, Role::Member(_)) {
        bail!("no control plane address: set DISCOVERY_ADDRESS or --discovery");
    }

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let shutdown = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            () = control.quit.cancelled() => {}
        }
        shared.drain();
        drain.start();
        let min_wait = match options.role {
            Role::Member(NodeType::Router) => MIN_ROUTER_DRAIN_DURATION.min(options.drain),
            Role::Member(NodeType::Sidecar) | Role::Static(_) => Duration::ZERO,
        };
        wait_for_drain(&shared, min_wait, options.drain).await;
        drain.close();
        stop.cancel();
    };
    tokio::join!(worker.run(stop.cancelled()), shutdown);
    for thread in threads {
        match thread.join() {
            Ok(result) => result?,
            Err(_) => bail!("a worker panicked"),
        }
    }
    Ok(())
}

pub(crate) async fn sync_clock(shared: Arc<Shared>) {
    loop {
        tokio::time::sleep(CLOCK_SYNC_INTERVAL).await;
        shared.set_clock(unix_nanos());
    }
}

/// Makes the workload's certificate available to the application. Writes it to files if `OUTPUT_CERTS` is set, and
/// serves the SPIFFE Workload API if the directory of `socket` exists. Proxying depends on neither.
fn expose_identity(shared: &Arc<Shared>, socket: &Path) {
    if let Some(directory) = variable("OUTPUT_CERTS") {
        tokio::task::spawn_local(write_files(shared.clone(), directory.into()));
    }
    if socket.parent().is_some_and(Path::is_dir)
        && let Err(error) = workload_api::listen(shared.clone(), socket)
    {
        tracing::warn!(%error, socket = %socket.display(), "failed to start the SPIFFE Workload API");
    }
}

/// Waits until the proxy has no active connections, but no longer than `max_wait`. Waits for at least `min_wait` even
/// if there are no connections.
async fn wait_for_drain(shared: &Arc<Shared>, min_wait: Duration, max_wait: Duration) {
    let begin = Instant::now();
    while begin.elapsed() < max_wait
        && (begin.elapsed() < min_wait || shared.active_connections() > 0)
    {
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_args(arguments: &[&str]) -> anyhow::Result<Options> {
        options(arguments.iter().map(|argument| (*argument).to_owned()))
    }

    #[test]
    fn reads_arguments() {
        let parsed = parse_args(&["proxy", "static", "f", "--concurrency", "2", "--admin=none"])
            .expect("the arguments should be valid");
        assert_eq!(parsed.role, Role::Static("f".into()));
        assert_eq!((parsed.concurrency, parsed.admin), (2, None));
        assert!(parse_args(&["sidecar", "--nonsense", "1"]).is_err());
        assert!(parse_args(&["sidecar", "--admin", "here"]).is_err());
        assert!(parse_args(&["elsewhere"]).is_err());
    }

    #[test]
    fn parses_downward_api_labels() {
        let parsed = labels("app=\"shop\"\nquote=\"a\\\"b\"\nbroken\n");
        assert_eq!(parsed.get("app").map(String::as_str), Some("shop"));
        assert_eq!(parsed.get("quote").map(String::as_str), Some("a\"b"));
        assert_eq!(parsed.len(), 2);
    }
}
