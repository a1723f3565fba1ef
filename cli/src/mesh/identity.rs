//! `trireme mesh identity`: shows the mTLS certificates of a pod's proxy. To query a sidecar, the command uses the
//! pod's `exec` subresource. To query a per-node proxy, it uses the `portforward` subresource.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use http_body_util::Full;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use trireme_model::{ambient, kinds};

use crate::connect::{ClusterFlags, Connection};
use crate::output::Format;
use crate::rest;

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
    let mut containers = ["initContainers", "containers"]
        .into_iter()
        .filter_map(|it| pod["spec"][it].as_array())
        .flatten();
    let has_sidecar = containers.any(|it| it["name"] == CONTAINER);
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    ensure!(
        has_sidecar
            || conditions.any(|it| it["type"] == ambient::CONDITION && it["status"] == "True"),
        "pod {namespace}/{name} has no proxy and therefore no mesh identity: label the namespace \
         istio-injection=enabled and restart the pod, or label the namespace istio.io/dataplane-mode=ambient"
    );

    let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
    let server = client.preferred_server();
    let query = async {
        match has_sidecar {
            true => query_sidecar(&connection, server, &path).await,
            false => query_node_proxy(&connection, server, &path).await,
        }
    };
    let reply = tokio::time::timeout(QUERY_TIMEOUT, query).await;
    let reply = reply
        .context("timed out")
        .and_then(|it| it)
        .with_context(|| format!("failed to query the proxy of pod {namespace}/{name}"))?;
    let certificates = |secret: &str, field: &str| -> Vec<Value> {
        let all = reply["certificates"].as_array().into_iter().flatten();
        all.filter_map(|it| it[field].as_array())
            .flatten()
            .filter(|it| it["path"] == secret)
            .cloned()
            .collect()
    };

    let chain = certificates("default", "cert_chain");
    let roots = certificates("ROOTCA", "ca_cert");
    let identity = chain
        .first()
        .and_then(|it| it["subject_alt_names"][0]["uri"].as_str());
    let identity = identity.with_context(|| {
        format!(
            "the proxy of pod {namespace}/{name} has no certificate yet; a gateway proxy requests a certificate \
             only after it receives its first route"
        )
    })?;
    if matches!(options.output, Format::Json) {
        println!(
            "{:#}",
            json!({"identity": identity, "chain": chain, "roots": roots})
        );
        return Ok(());
    }

    println!("identity     {identity}");
    for (label, all) in [
        ("certificate", &chain[..1]),
        ("signed by", &chain[1..]),
        ("trusts", &roots[..]),
    ] {
        for certificate in all {
            let [serial, from, until] = ["serial_number", "valid_from", "expiration_time"]
                .map(|it| certificate[it].as_str().unwrap_or("?"));
            println!("{label:<12} {serial}, valid from {from} until {until}");
        }
    }
    Ok(())
}

async fn query_sidecar(connection: &Connection, server: &str, pod: &str) -> Result<Value> {
    const STANDARD_OUTPUT: u8 = 1;
    let path = format!(
        "{pod}/exec?container={CONTAINER}&stdout=true&stderr=true\
         &command=pilot-agent&command=request&command=GET&command=certs"
    );
    let (output, errors) =
        read_channels(open(connection, server, &path).await?, STANDARD_OUTPUT).await?;
    parse_certificates(&output, &errors)
}

async fn query_node_proxy(connection: &Connection, server: &str, pod: &str) -> Result<Value> {
    const DATA: u8 = 0;
    const REQUEST: &[u8] = b"GET /certs HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    const MASKED: u8 = 0x80;
    let mut socket = open(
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
    let head_end = response.windows(4).position(|it| it == b"\r\n\r\n");
    // In the port-forward protocol, the data of each channel starts with the two-byte port number.
    parse_certificates(
        &response[head_end.unwrap_or(response.len())..],
        errors.get(2..).unwrap_or_default(),
    )
}

/// Opens a WebSocket with the Kubernetes channel subprotocol.
async fn open(
    connection: &Connection,
    server: &str,
    path: &str,
) -> Result<TokioIo<hyper::upgrade::Upgraded>> {
    let request = connection
        .request("GET", path)
        .await?
        .header("connection", "Upgrade")
        .header("upgrade", "websocket")
        .header("sec-websocket-version", "13")
        .header(
            "sec-websocket-key",
            format!("{:021x}A==", rand::random::<u64>()),
        )
        .header("sec-websocket-protocol", "v4.channel.k8s.io");
    let mut sender = connection.open_http1(server).await?;
    let response = sender.send_request(request.body(Full::default())?).await?;
    let status = response.status();
    if status != http::StatusCode::SWITCHING_PROTOCOLS {
        let body = rest::read_body(response, MAX_RESPONSE_BYTES)
            .await
            .unwrap_or_default();
        bail!(
            "{status}: {}",
            rest::status_message(&body).unwrap_or_default()
        );
    }
    Ok(TokioIo::new(hyper::upgrade::on(response).await?))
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
