//! Runs commands in containers: to completion, or as a stream.
//!
//! For a stream, CRI returns a URL. Each one has its own loopback port and a random path, and works once.

use super::inventory::Run;
use super::wire::failed;
use crate::http_response::text;
use crate::kubelet_api::streams::Exec;
use crate::pod::PodManager;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::StatusCode;
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use trireme_container::{ExecSpec, Reader};
use trireme_proto_cri as cri;
use trireme_stream::{Sessions, StreamOptions};

/// The limit for each output stream of a command. Both must fit into a client's 16 MiB message.
const MAX_OUTPUT_BYTES: u64 = 7 << 20;
/// The lifetime of an unused URL, as in containerd.
const URL_TIMEOUT: Duration = Duration::from_secs(60);
/// Any local user can connect to the port, and must not occupy it for long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Each unused URL holds a socket.
const MAX_UNUSED_URLS: usize = 64;
const TOKEN_BYTES: usize = 24;

fn running_container(manager: &PodManager, id: &str) -> Result<String, Status> {
    let run = Run::find(manager, id)?;
    match run.exit {
        None => Ok(run.runtime_id()),
        Some(_) => Err(Status::failed_precondition(format!(
            "container {id:?} has exited"
        ))),
    }
}

pub(super) async fn run(
    manager: &PodManager,
    request: cri::ExecSyncRequest,
) -> Result<cri::ExecSyncResponse, Status> {
    let id = running_container(manager, &request.container_id)?;
    let spec = ExecSpec {
        args: request.cmd,
        ..ExecSpec::default()
    };
    let command = async {
        let mut handle = manager.runtime.exec(&id, &spec).await.map_err(failed)?;
        let (stdout, stderr) = tokio::try_join!(
            read_output(handle.stdout.take()),
            read_output(handle.stderr.take())
        )?;
        let exit_code = handle.wait().await.map_err(failed)?.exit_code;
        Ok(cri::ExecSyncResponse {
            stdout,
            stderr,
            exit_code,
        })
    };

    match u64::try_from(request.timeout) {
        Ok(seconds @ 1..) => timeout(Duration::from_secs(seconds), command)
            .await
            .map_err(|_| {
                Status::deadline_exceeded(format!("the command timed out after {seconds} s"))
            })?,
        _ => command.await,
    }
}

async fn read_output(stream: Option<Reader>) -> Result<Vec<u8>, Status> {
    let mut output = Vec::new();
    if let Some(stream) = stream {
        stream
            .take(MAX_OUTPUT_BYTES + 1)
            .read_to_end(&mut output)
            .await?;
    }
    if output.len() as u64 > MAX_OUTPUT_BYTES {
        return Err(Status::resource_exhausted(format!(
            "the output exceeds {MAX_OUTPUT_BYTES} bytes; use Exec instead of ExecSync"
        )));
    }
    Ok(output)
}

/// The streamed commands.
pub(super) struct Streams {
    sessions: Arc<Sessions>,
    listeners: TaskTracker,
    shutdown: CancellationToken,
}

impl Streams {
    pub fn new(shutdown: CancellationToken) -> Streams {
        Streams {
            sessions: Sessions::new().into(),
            listeners: TaskTracker::new(),
            shutdown,
        }
    }

    /// Returns the URL at which a client can start the command.
    pub async fn prepare(
        &self,
        manager: &PodManager,
        request: cri::ExecRequest,
    ) -> Result<cri::ExecResponse, Status> {
        if self.listeners.len() >= MAX_UNUSED_URLS {
            return Err(Status::resource_exhausted("too many exec URLs are unused"));
        }
        let mut token = [0; TOKEN_BYTES];
        trireme_identity::crypto_provider()
            .secure_random
            .fill(&mut token)
            .map_err(|_| failed("failed to generate a token"))?;

        let pending = PendingExec {
            listener: TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?,
            path: format!("/exec/{}", URL_SAFE_NO_PAD.encode(token)),
            options: StreamOptions {
                stdin: request.stdin,
                stdout: request.stdout,
                stderr: request.stderr,
                tty: request.tty,
            },
            exec: Exec {
                runtime: manager.runtime.clone(),
                id: running_container(manager, &request.container_id)?,
                command: request.cmd,
            },
            sessions: self.sessions.clone(),
        };
        let url = format!("http://{}{}", pending.listener.local_addr()?, pending.path);
        self.listeners.spawn(
            self.shutdown
                .clone()
                .run_until_cancelled_owned(timeout(URL_TIMEOUT, pending.serve())),
        );
        Ok(cri::ExecResponse { url })
    }

    pub async fn close(&self) {
        self.listeners.close();
        self.listeners.wait().await;
    }
}

struct PendingExec {
    listener: TcpListener,
    path: String,
    options: StreamOptions,
    exec: Exec,
    sessions: Arc<Sessions>,
}

impl PendingExec {
    /// Accepts connections until one has started the command.
    async fn serve(self) {
        let is_used = AtomicBool::new(false);
        let respond = |request: http::Request<hyper::body::Incoming>| {
            if request.uri().path() != self.path {
                return text(StatusCode::NOT_FOUND, "404 page not found");
            }
            let response = trireme_stream::serve_exec(
                request,
                self.options,
                self.exec.clone(),
                &self.sessions,
            );
            is_used.store(
                response.status() == StatusCode::SWITCHING_PROTOCOLS,
                Ordering::Relaxed,
            );
            response.map(BodyExt::boxed_unsync)
        };

        while !is_used.load(Ordering::Relaxed)
            && let Ok((stream, _)) = self.listener.accept().await
        {
            let _ = stream.set_nodelay(true);
            let service = hyper::service::service_fn(|request| {
                std::future::ready(Ok::<_, !>(respond(request)))
            });
            let connection = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service);
            let _ = timeout(REQUEST_TIMEOUT, connection.with_upgrades()).await;
        }
    }
}
