//! `trireme mesh bootstrap`: generates the xDS bootstrap configuration for a stock Envoy or a proxyless gRPC
//! application.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use trireme_client::Client;
use trireme_model::kinds;
use trireme_model::meta;

use crate::connect::ClusterFlags;

/// Path of the service account token in a pod.
const TOKEN_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";
const ADMIN_PORT: u16 = 15000;
/// A DNS name that is in every server's certificate.
const SERVER_NAME: &str = "kubernetes.default.svc";
/// Keepalive interval of the gRPC connection to the xDS server. The client detects an unresponsive server within 1.5
/// times this interval.
const KEEPALIVE_MS: u32 = 10_000;
/// Maximum backoff between attempts to reconnect to the xDS server.
const RECONNECT_MS: u32 = 2_000;

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("program").required(true).args(["envoy", "grpc"]))]
pub struct Options {
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Print a bootstrap configuration for Envoy, as YAML
    #[arg(long)]
    envoy: bool,
    /// Print a bootstrap configuration for proxyless gRPC, as JSON (for GRPC_XDS_BOOTSTRAP)
    #[arg(long)]
    grpc: bool,
    /// Namespace of the workload [default: the context's namespace]
    #[arg(long, short)]
    namespace: Option<String>,
    /// Pod to take the labels, IP address and service account from
    #[arg(long, conflicts_with_all = ["workload", "label", "address", "service_account"])]
    pod: Option<String>,
    /// Name of a workload that is not a pod. If a Deployment with this name exists, the workload gets the labels of the
    /// Deployment's pod template
    #[arg(long, required_unless_present = "pod")]
    workload: Option<String>,
    /// Label of a workload that is not a pod, as NAME=VALUE; can be repeated
    #[arg(long)]
    label: Vec<String>,
    /// IP address of a workload that is not a pod
    #[arg(long, default_value = "127.0.0.1")]
    address: IpAddr,
    /// Service account of a workload that is not a pod
    #[arg(long, default_value = "default")]
    service_account: String,
    /// Configure the proxy as a gateway instead of a sidecar
    #[arg(long)]
    router: bool,
    /// File with the service account token that authenticates the workload
    #[arg(long, default_value = TOKEN_FILE)]
    token_file: PathBuf,
    /// File with the cluster CA. Only used by gRPC; Envoy's configuration embeds the CA
    #[arg(
        long,
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"
    )]
    ca_file: PathBuf,
    /// xDS server, as HOST:PORT; can be repeated [default: the cluster's servers]
    #[arg(long)]
    server: Vec<String>,
    /// Port of Envoy's admin interface on 127.0.0.1
    #[arg(long, default_value_t = ADMIN_PORT)]
    admin_port: u16,
    /// xDS protocol variant that Envoy uses
    #[arg(long, value_enum, default_value_t = Protocol::Delta)]
    protocol: Protocol,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Protocol {
    /// Incremental (delta) xDS
    Delta,
    /// State-of-the-world xDS
    StateOfTheWorld,
}

/// The xDS node identity of the workload.
#[derive(Debug)]
struct NodeIdentity {
    id: String,
    workload: String,
    metadata: Value,
}

pub async fn run(options: Options) -> Result<()> {
    let connection = options.cluster.connect()?;
    let client = connection.client()?;
    let namespace = connection.namespace(options.namespace.as_deref());
    let servers = if options.server.is_empty() {
        servers(&client).await?
    } else {
        options.server.clone()
    };
    let node = node_identity(&client, &options, &namespace).await?;
    if options.grpc {
        let bootstrap = grpc(&options, &servers, &node);
        println!("{}", serde_json::to_string_pretty(&bootstrap)?);
        return Ok(());
    }
    let ca = connection.ca_pem().await?;
    let bootstrap = envoy(&options, &servers, &node, &ca)?;
    print!("{}", trireme_yaml::manifest::to_string(&bootstrap)?);
    Ok(())
}

async fn servers(client: &Client) -> Result<Vec<String>> {
    let status = client.cluster_status().await?;
    let addresses = status
        .servers
        .into_iter()
        .filter_map(|status| status.server)
        .filter(|server| server.api_address != trireme_daemon::Member::WITNESS);
    let addresses: Vec<String> = addresses.map(|server| server.api_address).collect();
    if addresses.is_empty() {
        bail!("the cluster status lists no servers; specify them with --server");
    }
    Ok(addresses)
}

async fn node_identity(
    client: &Client,
    options: &Options,
    namespace: &str,
) -> Result<NodeIdentity> {
    let node_type = if options.router { "router" } else { "sidecar" };
    let (name, workload, address, account, labels, node_name) = match &options.pod {
        Some(name) => {
            let pod = client.get(kinds::POD, namespace, name).await?;
            let address = pod["status"]["podIP"].as_str();
            let address = address.with_context(|| {
                format!("pod {namespace}/{name} has no IP address yet; wait until it is running")
            })?;
            let account = pod["spec"]["serviceAccountName"].as_str();
            (
                name.clone(),
                workload_of(&pod),
                address.to_owned(),
                account.unwrap_or("default").to_owned(),
                meta::labels(&pod),
                pod["spec"]["nodeName"]
                    .as_str()
                    .unwrap_or_default()
                    .to_owned(),
            )
        }
        None => {
            let name = options.workload.clone().unwrap_or_default();
            let labels = labels(client, options, namespace, &name).await?;
            (
                name.clone(),
                name,
                options.address.to_string(),
                options.service_account.clone(),
                labels,
                String::new(),
            )
        }
    };

    let mut metadata = json!({
        "NAME": name,
        "NAMESPACE": namespace,
        "SERVICE_ACCOUNT": account,
        "CLUSTER_ID": "Kubernetes",
        "WORKLOAD_NAME": workload,
        "LABELS": labels,
    });
    if !node_name.is_empty() {
        metadata["NODE_NAME"] = json!(node_name);
    }
    if options.grpc {
        metadata["GENERATOR"] = json!("grpc");
    }

    Ok(NodeIdentity {
        id: format!("{node_type}~{address}~{name}.{namespace}~{namespace}.svc.cluster.local"),
        workload: format!("{workload}.{namespace}"),
        metadata,
    })
}

/// Returns the name of the Deployment or other controller that owns the pod.
fn workload_of(pod: &Value) -> String {
    let Some(owner) = meta::controller_of(pod) else {
        return meta::name(pod).to_owned();
    };
    let owner = owner["name"].as_str().unwrap_or_default();
    match meta::label(pod, "pod-template-hash") {
        Some(hash) => owner
            .trim_end_matches(hash)
            .trim_end_matches('-')
            .to_owned(),
        None => owner.to_owned(),
    }
}

/// Returns the pod template labels of the Deployment `name`, if it exists, merged with the `--label` flags.
async fn labels(
    client: &Client,
    options: &Options,
    namespace: &str,
    name: &str,
) -> Result<BTreeMap<String, String>> {
    let mut labels = BTreeMap::new();
    match client.get(kinds::DEPLOYMENT, namespace, name).await {
        Ok(deployment) => {
            let template = &deployment["spec"]["template"];
            labels.extend(meta::labels(template));
        }
        Err(error) if error.is_not_found() => {}
        Err(error) => return Err(error.into()),
    }
    for label in &options.label {
        let (name, value) = label
            .split_once('=')
            .with_context(|| format!("invalid --label {label:?}: expected NAME=VALUE"))?;
        labels.insert(name.to_owned(), value.to_owned());
    }
    Ok(labels)
}

fn envoy(options: &Options, servers: &[String], node: &NodeIdentity, ca: &str) -> Result<Value> {
    let api_type = match options.protocol {
        Protocol::Delta => "DELTA_GRPC",
        Protocol::StateOfTheWorld => "GRPC",
    };
    let token_file = options
        .token_file
        .to_str()
        .context("--token-file is not valid UTF-8")?;
    let ads = json!({ "ads": {}, "resource_api_version": "V3" });
    Ok(json!({
        "node": {
            "id": node.id,
            "cluster": node.workload,
            "metadata": node.metadata,
        },
        "admin": { "address": { "socket_address": {
            "address": "127.0.0.1",
            "port_value": options.admin_port,
        }}},
        "dynamic_resources": {
            "ads_config": {
                "api_type": api_type,
                "transport_api_version": "V3",
                "set_node_on_first_message_only": true,
                "grpc_services": [{ "google_grpc": google_grpc(&target(servers)?, token_file, ca) }],
            },
            "cds_config": ads,
            "lds_config": ads,
        },
    }))
}

/// Configures Envoy to use its Google gRPC client, which rereads the token file for each new stream and therefore picks
/// up rotated tokens. The token is rotated long before it expires.
fn google_grpc(target: &str, token_file: &str, ca: &str) -> Value {
    json!({
        "target_uri": target,
        "stat_prefix": "trireme",
        "channel_credentials": { "ssl_credentials": { "root_certs": { "inline_string": ca } } },
        "credentials_factory_name": "envoy.grpc_credentials.file_based_metadata",
        "call_credentials": [{ "from_plugin": {
            "name": "envoy.grpc_credentials.file_based_metadata",
            "typed_config": {
                "@type": "type.googleapis.com/envoy.config.grpc_credential.v3.FileBasedMetadataConfig",
                "secret_data": { "filename": token_file },
                "header_key": "authorization",
                "header_prefix": "Bearer ",
            },
        }}],
        "channel_args": { "args": {
            "grpc.ssl_target_name_override": { "string_value": SERVER_NAME },
            "grpc.keepalive_time_ms": { "int_value": KEEPALIVE_MS },
            "grpc.keepalive_timeout_ms": { "int_value": KEEPALIVE_MS / 2 },
            "grpc.max_reconnect_backoff_ms": { "int_value": RECONNECT_MS },
        }},
    })
}

/// Returns a single gRPC target that lists all servers. The gRPC client uses the first reachable server and fails over
/// when that server stops responding.
fn target(servers: &[String]) -> Result<String> {
    let mut addresses = Vec::new();
    for server in servers {
        let address: SocketAddr = server
            .parse()
            .with_context(|| format!("invalid server {server:?}: expected ADDRESS:PORT"))?;
        addresses.push(address);
    }
    let family = |is: fn(&SocketAddr) -> bool| -> Vec<String> {
        let of_family = addresses.iter().filter(|address| is(address));
        of_family.map(ToString::to_string).collect()
    };
    let v4 = family(SocketAddr::is_ipv4);
    let v6 = family(SocketAddr::is_ipv6);
    if v4.is_empty() {
        return Ok(format!("ipv6:{}", v6.join(",")));
    }
    Ok(format!("ipv4:{}", v4.join(",")))
}

fn grpc(options: &Options, servers: &[String], node: &NodeIdentity) -> Value {
    let tls = json!({
        "type": "tls",
        "config": { "ca_certificate_file": options.ca_file },
    });
    let servers = servers.iter().map(|server| {
        json!({
            "server_uri": server,
            "channel_creds": [tls],
            "call_creds": [{
                "type": "jwt_token_file",
                "config": { "jwt_token_file": options.token_file },
            }],
            "server_features": ["xds_v3"],
        })
    });
    json!({
        "xds_servers": servers.collect::<Vec<Value>>(),
        "node": {
            "id": node.id,
            "cluster": node.workload,
            "metadata": node.metadata,
        },
    })
}
