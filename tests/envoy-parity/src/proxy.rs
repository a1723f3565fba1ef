//! Runs Envoy and the Trireme proxy as child processes, each subscribed to its own in-process ADS server.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::codegen::Service;
use trireme_proxy_xds::Kind;
use trireme_server_xds::{Ads, Registry, Resource, StaticSource};

use crate::client::{self, Request};
use crate::config::Resources;
use crate::loopback;
use crate::transcode;

const ADS_PORT: u16 = 7001;
const ADMIN_PORT: u16 = 7002;
/// Timeout for a proxy to start accepting connections. It allows for a few hundred listeners on a loaded machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for a line to appear in the access log. The proxies flush at least once a second.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the path of a stock Envoy: `TRIREME_ENVOY`, or the location where `scripts/peers.sh` installs it.
pub fn envoy_binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("TRIREME_ENVOY") {
        return Ok(PathBuf::from(path));
    }
    let binary = trireme_testing::peers().join("envoy/bin/envoy");
    ensure!(
        binary.exists(),
        "{} is missing; run scripts/peers.sh to download it",
        binary.display()
    );
    Ok(binary)
}

/// Returns the path of the Trireme proxy: `TRIREME_PROXY`, or the binary in this test's target directory.
pub fn trireme_binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("TRIREME_PROXY") {
        return Ok(PathBuf::from(path));
    }
    trireme_testing::built_program("trireme-proxy")
        .context("trireme-proxy is missing; build it first (scripts/build.sh)")
}

/// Returns the path of a proxy's access log, which all cases share.
pub fn access_log(side: &str, scratch: &Path) -> PathBuf {
    scratch.join(format!("{side}.access"))
}

/// A running proxy.
pub struct Proxy {
    pub side: &'static str,
    admin: SocketAddr,
    log: Mutex<Log>,
    source: StaticSource,
    _process: Child,
    _ads: AdsGuard,
}

/// Guard that stops the ADS server when the proxy is dropped.
struct AdsGuard(CancellationToken);

impl Drop for AdsGuard {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl Proxy {
    /// Starts Envoy or the Trireme proxy, as selected by `side`, with the xDS resources of all test cases. The proxy's
    /// files are stored in the directory `scratch`.
    pub async fn start(side: &'static str, resources: &Resources, scratch: &Path) -> Result<Proxy> {
        let number = usize::from(side != "envoy");
        let ads = loopback::service(number, ADS_PORT);
        let admin = loopback::service(number, ADMIN_PORT);
        let source = StaticSource::new();
        let guard = serve(ads, source.clone(), resources).await?;
        let log = std::fs::File::create(scratch.join(format!("{side}.log")))?;
        let mut command = if side == "envoy" {
            envoy(ads, admin, scratch)?
        } else {
            trireme(ads, admin, scratch)?
        };
        let process = command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("failed to start {side}"))?;
        let proxy = Proxy {
            side,
            admin,
            log: Mutex::new(Log::new(access_log(side, scratch))),
            source,
            _process: process,
            _ads: guard,
        };
        Ok(proxy)
    }

    /// Pushes new versions of existing routes, endpoints and secrets to the proxy.
    ///
    /// # Errors
    /// Fails if a resource cannot be converted to Envoy's protobuf messages.
    pub fn change(&self, resources: &Resources) -> Result<()> {
        for (kind, list) in [
            (Kind::Endpoint, &resources.endpoints),
            (Kind::Route, &resources.routes),
            (Kind::Secret, &resources.secrets),
            (Kind::Listener, &resources.listeners),
        ] {
            for resource in pack(kind, list)? {
                let name = resource.name.clone();
                self.source.set_one(kind, &name, Some(resource));
            }
        }
        Ok(())
    }

    /// Waits until every listener accepts connections.
    pub async fn ready(&self, listeners: &[SocketAddr], scratch: &Path) -> Result<()> {
        let begin = Instant::now();
        for listener in listeners {
            while let Err(error) = tokio::net::TcpStream::connect(listener).await {
                if begin.elapsed() > START_TIMEOUT {
                    let log = scratch.join(format!("{}.log", self.side));
                    let log = std::fs::read_to_string(log).unwrap_or_default();
                    let lines: Vec<&str> = log.lines().collect();
                    let end = lines[lines.len().saturating_sub(20)..].join("\n");
                    bail!(
                        "timed out waiting for {} to listen on {listener}: {error}\n{end}",
                        self.side
                    );
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns the counters and gauges whose names start with `prefix`. Statistics that have never been updated are
    /// omitted (`usedonly`), which makes the request much cheaper for Envoy.
    pub async fn statistics(&self, prefix: &str) -> Result<BTreeMap<String, u64>> {
        let request =
            Request::get(&format!("/stats?usedonly&filter={prefix}")).header("connection", "close");
        let response = client::send(self.admin, &request).await?;
        ensure!(
            response.status == 200,
            "/stats returned {}",
            response.status
        );
        Ok(response
            .body
            .lines()
            .filter_map(|line| line.split_once(": "))
            .filter(|(name, _)| name.starts_with(prefix))
            .filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?)))
            .collect())
    }

    /// Waits for the access log line of the request identified by `key`, and returns it. If no such line appears within
    /// the timeout, returns the key followed by `no line`.
    pub async fn log_line(&self, key: &str) -> Result<String> {
        let begin = Instant::now();
        loop {
            if let Some(line) = self.log.lock().await.line(key).await? {
                return Ok(line);
            }
            if begin.elapsed() > LOG_TIMEOUT {
                return Ok(format!("{key} no line"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// An incremental reader of a proxy's access log file, which all test cases share. It stores the lines that it has read
/// so far by request key.
struct Log {
    path: PathBuf,
    read_bytes: u64,
    /// The text after the last newline that has been read. It is kept until the proxy writes the rest of the line.
    rest: String,
    lines: BTreeMap<String, String>,
}

impl Log {
    fn new(path: PathBuf) -> Log {
        Log {
            path,
            read_bytes: 0,
            rest: String::new(),
            lines: BTreeMap::new(),
        }
    }

    async fn line(&mut self, key: &str) -> Result<Option<String>> {
        if let Some(line) = self.lines.get(key) {
            return Ok(Some(line.clone()));
        }
        let Ok(mut file) = tokio::fs::File::open(&self.path).await else {
            return Ok(None);
        };
        file.seek(std::io::SeekFrom::Start(self.read_bytes)).await?;
        let mut more = Vec::new();
        file.read_to_end(&mut more).await?;
        self.read_bytes += more.len() as u64;
        self.rest.push_str(&String::from_utf8_lossy(&more));
        while let Some((line, rest)) = self.rest.split_once('\n') {
            let key = line.split(' ').next().unwrap_or_default().to_owned();
            self.lines.insert(key, line.to_owned());
            self.rest = rest.to_owned();
        }
        Ok(self.lines.get(key).cloned())
    }
}

fn pack(kind: Kind, list: &[Value]) -> Result<Vec<Resource>> {
    let (full_name, field) = match kind {
        Kind::Cluster => ("envoy.config.cluster.v3.Cluster", "name"),
        Kind::Listener => ("envoy.config.listener.v3.Listener", "name"),
        Kind::Route => ("envoy.config.route.v3.RouteConfiguration", "name"),
        Kind::Endpoint => (
            "envoy.config.endpoint.v3.ClusterLoadAssignment",
            "cluster_name",
        ),
        Kind::Secret => ("envoy.extensions.transport_sockets.tls.v3.Secret", "name"),
    };
    let packed = list.iter().map(|json| {
        let name = json[field].as_str().context("the resource has no name")?;
        let packed = transcode::pack(full_name, json).with_context(|| name.to_owned())?;
        Ok(Resource::new(name, packed))
    });
    packed.collect()
}

async fn serve(at: SocketAddr, source: StaticSource, resources: &Resources) -> Result<AdsGuard> {
    let mut all = Vec::new();
    for (kind, list) in [
        (Kind::Cluster, &resources.clusters),
        (Kind::Endpoint, &resources.endpoints),
        (Kind::Listener, &resources.listeners),
        (Kind::Route, &resources.routes),
        (Kind::Secret, &resources.secrets),
    ] {
        all.push((kind, pack(kind, list)?));
    }

    source.set(all);
    let closing = CancellationToken::new();
    let ads = Ads::new(
        "oracle",
        Arc::new(source),
        Arc::new(|_, _| Ok(())),
        Arc::new(Registry::default()),
        closing.clone(),
    );
    let ended = closing.clone();
    let listener = TcpListener::bind(at)
        .await
        .with_context(|| format!("failed to listen on {at}"))?;
    let service = ads.into_service();
    tokio::spawn(async move {
        while let Some(Ok((stream, _))) = ended.run_until_cancelled(listener.accept()).await {
            let service = service.clone();
            let ended = ended.clone();
            let handler = service_fn(move |request| service.clone().call(request));
            let connection = http2::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), handler);
            tokio::spawn(ended.run_until_cancelled_owned(connection));
        }
    });
    Ok(AdsGuard(closing))
}

fn envoy(ads: SocketAddr, admin: SocketAddr, scratch: &Path) -> Result<Command> {
    let address = |at: SocketAddr| crate::config::address(at);
    let own = crate::config::http2();
    let mut cluster = json!({
        "name": "ads",
        "type": "STATIC",
        "connect_timeout": "5s",
        "load_assignment": { "cluster_name": "ads", "endpoints": [
            { "lb_endpoints": [{ "endpoint": { "address": address(ads) } }] }] },
    });
    cluster["typed_extension_protocol_options"] = own["typed_extension_protocol_options"].clone();

    let by_ads = json!({ "ads": {}, "resource_api_version": "V3" });
    let bootstrap = json!({
        "node": { "id": "router~127.0.0.1~oracle.test~test.svc.cluster.local", "cluster": "oracle" },
        "admin": { "address": address(admin) },
        "dynamic_resources": {
            "ads_config": {
                "api_type": "DELTA_GRPC",
                "transport_api_version": "V3",
                "grpc_services": [{ "envoy_grpc": { "cluster_name": "ads" } }],
            },
            "lds_config": by_ads,
            "cds_config": by_ads,
        },
        "static_resources": { "clusters": [cluster] },
        "layered_runtime": { "layers": [{ "name": "static", "static_layer": {
            "re2.max_program_size.error_level": 1000,
        } }] },
    });

    let path = scratch.join("envoy.json");
    std::fs::write(&path, bootstrap.to_string())?;
    let mut command = with_name_server(&envoy_binary()?, "envoy", scratch)?;
    command
        .arg("--config-path")
        .arg(&path)
        .args(["--concurrency", "1", "--disable-hot-restart"])
        .args(["--drain-time-s", "45", "--drain-strategy", "immediate"])
        .args(["--file-flush-interval-msec", "10", "--log-level", "warning"]);
    Ok(command)
}

/// Builds a command that runs a proxy binary in a new mount namespace, in which `/etc/resolv.conf` points to the test's
/// DNS server.
fn with_name_server(binary: &Path, side: &str, scratch: &Path) -> Result<Command> {
    let file = scratch.join(format!("{side}.resolv.conf"));
    let server = loopback::name_server(side).ip();
    std::fs::write(&file, format!("nameserver {server}\n"))?;
    let script = r#"mount --bind "$0" /etc/resolv.conf && exec "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]);
    command.arg(file).arg(binary);
    Ok(command)
}

fn trireme(ads: SocketAddr, admin: SocketAddr, scratch: &Path) -> Result<Command> {
    let mut command = with_name_server(&trireme_binary()?, "trireme", scratch)?;
    command
        .arg("router")
        .args([
            "--discovery",
            &ads.to_string(),
            "--admin",
            &admin.to_string(),
        ])
        .args([
            "--status",
            "none",
            "--metrics",
            "none",
            "--agent",
            "none",
            "--concurrency",
            "1",
        ])
        .args(["--authorities", "none", "--token", "none"])
        .envs([
            ("POD_NAME", "oracle"),
            ("POD_NAMESPACE", "test"),
            ("INSTANCE_IP", "127.0.0.1"),
        ])
        .current_dir(scratch);
    Ok(command)
}
