//! Streaming endpoints: exec, attach, port-forward, and the tunnel behind the API server's `proxy` subresource.

use super::Server;
use crate::context::pod_index::PodSnapshot;
use crate::host::container_id::container_id;
use crate::http_response::{Body, full_body, text};
use crate::pod::probe::{DialError, host_port};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use trireme_container::{AttachHandle, ExecSpec, Runtime, Terminal};
use trireme_node_lifecycle::Instance;
use trireme_stream::{
    BackendError, ExecBackend, PortForwardBackend, PortForwardOptions, Process, StreamOptions,
    TerminalSize,
};

/// Capacity of the terminal resize queue. It is small because only the latest size matters.
const RESIZE_QUEUE_CAPACITY: usize = 4;

/// Returns the pod and the runtime ID of its running container.
fn running_container(
    server: &Server,
    namespace: &str,
    pod: &str,
    container: &str,
) -> Result<(PodSnapshot, String), Response<Body>> {
    let Some(snapshot) = server.pods.find(namespace, pod) else {
        return Err(text(
            StatusCode::NOT_FOUND,
            format!("pod {pod:?} not found in namespace {namespace:?}"),
        ));
    };
    let record = snapshot.runtime.container(container);
    let uid = snapshot.pod.metadata.uid.clone().unwrap_or_default();
    match record.instance {
        Instance::Running { attempt, .. } => {
            let id = container_id(&uid, container, attempt);
            Ok((snapshot, id))
        }
        _ => Err(text(
            StatusCode::NOT_FOUND,
            format!("container not found ({container:?})"),
        )),
    }
}

fn boxed(response: Response<trireme_stream::Body>) -> Response<Body> {
    response.map(|body| body.boxed_unsync())
}

fn bad_request(message: String) -> Response<Body> {
    let mut response = Response::new(full_body(message));
    *response.status_mut() = StatusCode::BAD_REQUEST;
    response
}

fn failed(error: impl std::fmt::Display) -> BackendError {
    BackendError(error.to_string())
}

/// Spawns a task that applies the client's resize events to a container's terminal until the client disconnects.
/// Returns the sender for those events, or `None` if there is no terminal.
fn resize(terminal: Option<Terminal>) -> Option<mpsc::Sender<TerminalSize>> {
    let terminal = terminal?;
    let (sender, mut sizes) = mpsc::channel::<TerminalSize>(RESIZE_QUEUE_CAPACITY);
    tokio::spawn(async move {
        while let Some(size) = sizes.recv().await {
            let size = trireme_container::TerminalSize {
                columns: size.width,
                rows: size.height,
            };
            terminal.resize(size).await;
        }
    });
    Some(sender)
}

/// A command to run in the container with the runtime ID `id`.
#[derive(Clone)]
pub(crate) struct Exec {
    pub runtime: Runtime,
    pub id: String,
    pub command: Vec<String>,
}

impl ExecBackend for Exec {
    async fn start(self, streams: StreamOptions) -> Result<Process, BackendError> {
        let spec = ExecSpec {
            args: self.command,
            stdin: streams.stdin,
            tty: streams.tty,
            outlives_client: true,
            ..ExecSpec::default()
        };
        let mut handle = self.runtime.exec(&self.id, &spec).await.map_err(failed)?;
        Ok(Process {
            stdin: handle.stdin.take().map(|stream| Box::into_pin(stream) as _),
            stdout: handle
                .stdout
                .take()
                .map(|stream| Box::into_pin(stream) as _),
            stderr: handle
                .stderr
                .take()
                .map(|stream| Box::into_pin(stream) as _),
            resize: resize(handle.terminal.take()),
            exit: Box::pin(async move {
                let status = handle.wait().await.map_err(failed)?;
                Ok(status.exit_code)
            }),
        })
    }
}

/// Runs a command in a container.
pub(crate) fn exec<B>(
    server: &Server,
    request: Request<B>,
    namespace: &str,
    pod: &str,
    container: &str,
) -> Response<Body> {
    let query = request.uri().query().unwrap_or_default();
    let options = match StreamOptions::from_query(query) {
        Ok(options) => options,
        Err(error) => return bad_request(error.to_string()),
    };
    let command: Vec<String> = form_urlencoded::parse(query.as_bytes())
        .filter(|(name, _)| name == "command")
        .map(|(_, value)| value.into_owned())
        .collect();
    if command.is_empty() {
        return bad_request("you must specify at least one command for the container".to_owned());
    }

    let id = match running_container(server, namespace, pod, container) {
        Ok((_, id)) => id,
        Err(response) => return response,
    };
    let backend = Exec {
        runtime: server.runtime.clone(),
        id,
        command,
    };
    boxed(trireme_stream::serve_exec(
        request,
        options,
        backend,
        &server.sessions,
    ))
}

struct Attach {
    runtime: Runtime,
    id: String,
}

impl ExecBackend for Attach {
    async fn start(self, streams: StreamOptions) -> Result<Process, BackendError> {
        let mut handle: AttachHandle = self.runtime.attach(&self.id).await.map_err(failed)?;
        let stdin = handle.stdin.take_if(|_| streams.stdin);
        let stdout = handle.stdout.take();
        let stderr = handle.stderr.take();
        let terminal = handle.terminal.take();
        Ok(Process {
            stdin: stdin.map(|stream| Box::into_pin(stream) as _),
            stdout: stdout.map(|stream| Box::into_pin(stream) as _),
            stderr: stderr.map(|stream| Box::into_pin(stream) as _),
            resize: resize(terminal),
            // Always report the exit code 0 when an attach session ends. Clients can read the container's real exit
            // code from the pod status.
            exit: Box::pin(async move {
                handle.ended().await;
                Ok(0)
            }),
        })
    }
}

/// Attaches to a container's stdin, stdout and stderr.
pub(crate) fn attach<B>(
    server: &Server,
    request: Request<B>,
    namespace: &str,
    pod: &str,
    container: &str,
) -> Response<Body> {
    let options = match StreamOptions::from_query(request.uri().query().unwrap_or_default()) {
        Ok(options) => options,
        Err(error) => return bad_request(error.to_string()),
    };
    let id = match running_container(server, namespace, pod, container) {
        Ok((_, id)) => id,
        Err(response) => return response,
    };
    let backend = Attach {
        runtime: server.runtime.clone(),
        id,
    };
    boxed(trireme_stream::serve_exec(
        request,
        options,
        backend,
        &server.sessions,
    ))
}

struct Forward {
    /// The pod's network namespace, or `None` for the host's.
    netns: Option<PathBuf>,
}

impl PortForwardBackend for Forward {
    type Stream = TcpStream;

    async fn connect(&self, port: u16) -> Result<TcpStream, BackendError> {
        // Fall back to `::1` for servers that listen only on the IPv6 loopback address. If both attempts fail, report
        // the IPv4 error.
        let connect = move || {
            std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).or_else(|first| {
                std::net::TcpStream::connect((Ipv6Addr::LOCALHOST, port)).map_err(|_| first)
            })
        };
        let netns = self.netns.clone();
        // A socket stays in the network namespace where it was created, even after the thread has left that namespace.
        let connected = tokio::task::spawn_blocking(move || match netns {
            Some(netns) => trireme_network::run_in(&netns, connect),
            None => Ok(connect()),
        })
        .await
        .map_err(failed)?
        .map_err(failed)?;
        let stream = connected.map_err(|error| {
            BackendError(format!(
                "failed to connect to localhost:{port} inside the pod: {error}"
            ))
        })?;
        stream.set_nonblocking(true).map_err(failed)?;
        TcpStream::from_std(stream).map_err(failed)
    }
}

/// Forwards connections to the pod's loopback interface.
pub(crate) fn port_forward<B>(
    server: &Server,
    request: Request<B>,
    namespace: &str,
    pod: &str,
) -> Response<Body> {
    let Some(snapshot) = server.pods.find(namespace, pod) else {
        return text(
            StatusCode::NOT_FOUND,
            format!("pod {pod:?} not found in namespace {namespace:?}"),
        );
    };
    let uid = snapshot.pod.metadata.uid.clone().unwrap_or_default();
    let host_network = snapshot.pod.spec.as_ref().and_then(|s| s.host_network) == Some(true);
    if !snapshot.runtime.any_alive() {
        return text(
            StatusCode::BAD_REQUEST,
            format!("pod {pod:?} is not running"),
        );
    }

    let backend = Forward {
        netns: (!host_network).then(|| server.pod_network.path(&uid)),
    };
    let options = PortForwardOptions {
        pod: format!("{pod}_{namespace}"),
        uid,
    };
    boxed(trireme_stream::serve_port_forward(
        request,
        options,
        backend,
        &server.sessions,
    ))
}

/// Tunnels one connection to a port of a pod. Connects to the pod IP, which other pods also use, and not to the pod's
/// loopback address.
pub(crate) async fn tunnel<B>(
    server: &Server,
    request: Request<B>,
    namespace: &str,
    pod: &str,
    port: &str,
) -> Response<Body> {
    let Ok(port) = port.parse::<u16>() else {
        return bad_request(format!("invalid port {port:?}"));
    };
    let Some(snapshot) = server.pods.find(namespace, pod) else {
        return text(
            StatusCode::NOT_FOUND,
            format!("pod {pod:?} not found in namespace {namespace:?}"),
        );
    };

    let Some(address) = snapshot.runtime.ip.as_deref().filter(|ip| !ip.is_empty()) else {
        return text(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("pod {pod:?} has no IP address yet"),
        );
    };
    match TcpStream::connect((address, port)).await {
        Ok(stream) => boxed(trireme_stream::serve_tunnel(
            request,
            stream,
            &server.sessions,
        )),
        Err(error) => text(
            StatusCode::BAD_GATEWAY,
            DialError::new(&host_port(address, port), error).to_string(),
        ),
    }
}
