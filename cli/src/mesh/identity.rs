//! `trireme mesh identity`: shows the mTLS certificates of a pod's proxy. To query a sidecar, the command uses the
//! pod's `exec` subresource. To query a per-node proxy, it uses the `portforward` subresource.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use trireme_model::{ambient, kinds};

use crate::connect::{ClusterFlags, Connection};
use crate::output::Format;
use crate::rest::{RestClient, items};

const CONTAINER: &str = "istio-proxy";
/// Admin port of the proxy in the pod's network namespace.
const ADMIN_PORT: u16 = 15000;
/// The first byte of a WebSocket frame: `BINARY` for a binary frame with the FIN bit set, and `CLOSE` for a close
/// frame.
const BINARY: u8 = 0x82;
const CLOSE: u8 = 0x88;
/// Timeout for fetching the certificates from a pod's proxy. This includes starting a process in the container, which
/// takes less than a second.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum response size. The response of a gateway with a thousand certificates is about a tenth of this size.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

#[derive(Args, Debug)]
pub struct Options {
    /// Pod to inspect: NAME or pod/NAME
    pod: String,
    /// Namespace of the pod [default: the context's namespace]
    #[arg(long, short)]
    namespace: Option<String>,
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    output: Format,
}

pub async fn run(options: Options) -> Result<()> {
    let name = options.pod.strip_prefix("pod/").unwrap_or(&options.pod);
    ensure!(
        !name.contains('/'),
        "invalid argument {name:?}: expected pod/NAME"
    );

    let connection = options.cluster.connect()?;
    let client = connection.client()?;
    let namespace = &connection.namespace(options.namespace.as_deref());
    let pod = client.get(kinds::POD, namespace, name).await?;
    let has_sidecar = has_sidecar(&pod);
    ensure!(
        has_sidecar || is_in_ambient_mesh(&pod),
        "pod {namespace}/{name} has no proxy and therefore no mesh identity: label the namespace \
         istio-injection=enabled and restart the pod, or label the namespace istio.io/dataplane-mode=ambient"
    );

    let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
    let server = client.preferred_server();
    let query = async {
        if has_sidecar {
            query_sidecar(&connection, server, &path).await
        } else {
            query_node_proxy(&connection, server, &path).await
        }
    };
    let reply = tokio::time::timeout(QUERY_TIMEOUT, query)
        .await
        .context("timed out")
        .and_then(|reply| reply)
        .with_context(|| format!("failed to query the proxy of pod {namespace}/{name}"))?;

    let chain = certificates_of(&reply, "default", "cert_chain");
    let roots = certificates_of(&reply, "ROOTCA", "ca_cert");
    let identity = chain
        .first()
        .and_then(|leaf| leaf["subject_alt_names"][0]["uri"].as_str());
    let identity = identity.with_context(|| {
        format!(
            "the proxy of pod {namespace}/{name} has no certificate yet; a gateway proxy requests a certificate \
             only after it receives its first route"
        )
    })?;

    match options.output {
        Format::Json => {
            let output = json!({"identity": identity, "chain": chain, "roots": roots});
            println!("{output:#}");
        }
        Format::Text => {
            println!("identity     {identity}");
            print_certificates("certificate", &chain[..1]);
            print_certificates("signed by", &chain[1..]);
            print_certificates("trusts", &roots);
        }
    }
    Ok(())
}

fn has_sidecar(pod: &Value) -> bool {
    let spec = &pod["spec"];
    items(&spec["initContainers"])
        .iter()
        .chain(items(&spec["containers"]))
        .any(|container| container["name"] == CONTAINER)
}

fn is_in_ambient_mesh(pod: &Value) -> bool {
    items(&pod["status"]["conditions"])
        .iter()
        .any(|condition| condition["type"] == ambient::CONDITION && condition["status"] == "True")
}

/// Returns the certificates of the SDS secret `secret` from the lists named `field` in a proxy's `/certs` response.
fn certificates_of(reply: &Value, secret: &str, field: &str) -> Vec<Value> {
    items(&reply["certificates"])
        .iter()
        .flat_map(|entry| items(&entry[field]))
        .filter(|certificate| certificate["path"] == secret)
        .cloned()
        .collect()
}

fn print_certificates(label: &str, certificates: &[Value]) {
    for certificate in certificates {
        let serial = certificate["serial_number"].as_str().unwrap_or("?");
        let from = certificate["valid_from"].as_str().unwrap_or("?");
        let until = certificate["expiration_time"].as_str().unwrap_or("?");
        println!("{label:<12} {serial}, valid from {from} until {until}");
    }
}

async fn query_sidecar(connection: &Connection, server: &str, pod: &str) -> Result<Value> {
    const STANDARD_OUTPUT: u8 = 1;
    let path = format!(
        "{pod}/exec?container={CONTAINER}&stdout=true&stderr=true\
         &command=pilot-agent&command=request&command=GET&command=certs"
    );
    let (output, errors) = read_channels(
        open_websocket(connection, server, &path).await?,
        STANDARD_OUTPUT,
    )
    .await?;
    parse_certificates(&output, &errors)
}

async fn query_node_proxy(connection: &Connection, server: &str, pod: &str) -> Result<Value> {
    const DATA: u8 = 0;
    const REQUEST: &[u8] = b"GET /certs HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    const MASKED: u8 = 0x80;
    let mut socket = open_websocket(
        connection,
        server,
        &format!("{pod}/portforward?ports={ADMIN_PORT}"),
    )
    .await?;
    // A WebSocket client must mask its frames. Use an all-zero masking key, which leaves the payload unchanged.
    let head = [BINARY, MASKED | (REQUEST.len() as u8 + 1), 0, 0, 0, 0, DATA];
    socket.write_all(&[&head, REQUEST].concat()).await?;
    socket.flush().await?;
    let (response, errors) = read_channels(socket, DATA).await?;
    let head_end = response.windows(4).position(|window| window == b"\r\n\r\n");
    // In the port-forward protocol, the data of each channel starts with the two-byte port number.
    parse_certificates(
        &response[head_end.unwrap_or(response.len())..],
        errors.get(2..).unwrap_or_default(),
    )
}

async fn open_websocket(
    connection: &Connection,
    server: &str,
    path: &str,
) -> Result<TokioIo<hyper::upgrade::Upgraded>> {
    let servers = [server.to_owned()];
    RestClient::new(connection, &servers, MAX_RESPONSE_BYTES)
        .open_websocket(path)
        .await
}

/// Reads WebSocket messages until the server closes the connection. The first byte of each message is its channel
/// number. Returns two buffers: the data of `output_channel`, and the combined data of all other channels (the errors).
async fn read_channels(
    socket: impl AsyncRead + Unpin,
    output_channel: u8,
) -> Result<(Vec<u8>, Vec<u8>)> {
    let mut socket = socket.take(MAX_RESPONSE_BYTES as u64);
    let mut output = Vec::new();
    let mut errors = Vec::new();
    while let Ok(frame_type) = socket.read_u8().await
        && frame_type != CLOSE
    {
        let length = match socket.read_u8().await? {
            126 => u64::from(socket.read_u16().await?),
            127 => socket.read_u64().await?,
            short => u64::from(short),
        };
        let mut message = Vec::new();
        (&mut socket).take(length).read_to_end(&mut message).await?;
        match (frame_type, message.split_first()) {
            (BINARY, Some((channel, text))) if *channel == output_channel => {
                output.extend_from_slice(text)
            }
            (BINARY, Some((_, text))) => errors.extend_from_slice(text),
            _ => {}
        }
    }
    Ok((output, errors))
}

fn parse_certificates(json: &[u8], errors: &[u8]) -> Result<Value> {
    serde_json::from_slice(json).with_context(|| {
        format!(
            "the response contains no certificates: {}",
            String::from_utf8_lossy(errors)
        )
    })
}
