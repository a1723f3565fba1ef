//! Exec and attach sessions (the Kubernetes remote command protocol).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::SEC_WEBSOCKET_PROTOCOL;
use http::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::outgoing::Outgoing;
use crate::sessions::Sessions;
use crate::status::StatusFormat;
use crate::upgrade::{
    self, Transport, accept_spdy, accept_websocket, header_values, negotiate, reject_protocol,
};
use crate::{
    BackendError, Body, ExecBackend, Process, Reader, StreamOptions, TerminalSize, Writer, spdy,
    websocket,
};

/// Maximum size of one read from the process, the same as kubectl's copy buffer.
const CHUNK_BYTES: usize = 32 * 1024;

/// How long to wait for more output after the process has exited, if one of its child processes still holds stdout or
/// stderr open.
const OUTPUT_IDLE_AFTER_EXIT: Duration = Duration::from_secs(2);
/// How long a process or a pod's port has to read the input that the client sent before it disconnected. The session
/// counts towards the node's limit until then.
pub(crate) const INPUT_DELIVERY_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the process's streams stay open after that input has been written, because the backend may still buffer it.
const DISCONNECT_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Timeout for the client to open its streams, as in the kubelet.
const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum size of a resize message. Valid ones are a few bytes of JSON.
const MAX_RESIZE_BYTES: usize = 4096;

const SPDY_PROTOCOLS: &[&str] = &[
    "v4.channel.k8s.io",
    "v3.channel.k8s.io",
    "v2.channel.k8s.io",
    "channel.k8s.io",
    "",
];

/// The stdin, resize, stdout, stderr and error streams of an exec or attach session. The type is the same for WebSocket
/// and SPDY.
pub(crate) struct Channels {
    pub stdin: Option<mpsc::Receiver<Bytes>>,
    pub resize: Option<mpsc::Receiver<Bytes>>,
    pub stdout: Option<Outgoing>,
    pub stderr: Option<Outgoing>,
    pub error: Option<Outgoing>,
    pub status_format: StatusFormat,
    /// Cancelled when the client disconnects.
    pub disconnected: CancellationToken,
}

/// Handles an exec or attach request and returns the HTTP upgrade response. It spawns a session task in `sessions`.
/// Once the client has opened its streams, that task starts the process through `backend`. A request that is not a
/// valid upgrade gets an error response.
pub fn serve_exec<B, E: ExecBackend>(
    mut request: Request<B>,
    options: StreamOptions,
    backend: E,
    sessions: &Sessions,
) -> Response<Body> {
    let transport = match upgrade::transport(request.headers()) {
        Ok(transport) => transport,
        Err(rejection) => return rejection,
    };
    if !sessions.has_capacity() {
        return upgrade::too_many_sessions_response();
    }

    match transport {
        Transport::WebSocket => {
            let offered: Vec<&str> =
                header_values(request.headers(), &SEC_WEBSOCKET_PROTOCOL).collect();
            let Some(protocol) = negotiate(&offered, websocket::EXEC_PROTOCOLS) else {
                return reject_protocol(transport, &offered, websocket::EXEC_PROTOCOLS);
            };
            let response = match accept_websocket(&request, protocol) {
                Ok(response) => response,
                Err(rejection) => return rejection,
            };
            let upgraded = hyper::upgrade::on(&mut request);
            sessions.spawn(async move {
                match upgraded.await {
                    Ok(io) => {
                        websocket::serve_exec(TokioIo::new(io), protocol, options, backend).await
                    }
                    Err(error) => tracing::debug!(%error, "failed to upgrade an exec connection"),
                }
            });
            response
        }
        Transport::Spdy => {
            let offered: Vec<&str> =
                header_values(request.headers(), &upgrade::STREAM_PROTOCOL).collect();
            let Some(protocol) = negotiate(&offered, SPDY_PROTOCOLS) else {
                return reject_protocol(transport, &offered, SPDY_PROTOCOLS);
            };
            let upgraded = hyper::upgrade::on(&mut request);
            sessions.spawn(async move {
                match upgraded.await {
                    Ok(io) => serve_spdy(TokioIo::new(io), protocol, options, backend).await,
                    Err(error) => tracing::debug!(%error, "failed to upgrade an exec connection"),
                }
            });
            accept_spdy(protocol)
        }
    }
}

async fn serve_spdy<Io, E>(io: Io, protocol: &str, options: StreamOptions, backend: E)
where
    Io: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + 'static,
    E: ExecBackend,
{
    let status_format = if protocol == "v4.channel.k8s.io" {
        StatusFormat::Json
    } else {
        StatusFormat::Text
    };

    // Expect a terminal resize stream only with a TTY and with version 3 or later of the remote command protocol, which
    // introduced that stream.
    let resizes = options.tty && !matches!(protocol, "" | "channel.k8s.io" | "v2.channel.k8s.io");
    let (connection, driver) = spdy::Connection::serve(io);
    let session = async move {
        let mut connection = connection;
        match timeout(
            STREAM_CREATION_TIMEOUT,
            collect_streams(&mut connection, options, resizes, status_format),
        )
        .await
        {
            Ok(Some(channels)) => {
                // Reset any additional streams that the client opens during the session.
                let reset_extra_streams = async {
                    while let Some(stream) = connection.accept().await {
                        stream.sender.reset().await;
                    }
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    () = run(channels, options, backend) => {}
                    () = reset_extra_streams => {}
                }
            }
            Ok(None) => {}
            Err(_) => tracing::debug!("timed out waiting for the exec client to open its streams"),
        }
        connection.close().await;
    };
    tokio::join!(session, driver);
}

async fn collect_streams(
    connection: &mut spdy::Connection,
    options: StreamOptions,
    resizes: bool,
    status_format: StatusFormat,
) -> Option<Channels> {
    let mut channels = Channels {
        stdin: None,
        resize: None,
        stdout: None,
        stderr: None,
        error: None,
        status_format,
        disconnected: connection.disconnected(),
    };
    while channels.error.is_none()
        || options.stdin != channels.stdin.is_some()
        || options.stdout != channels.stdout.is_some()
        || options.stderr != channels.stderr.is_some()
        || resizes != channels.resize.is_some()
    {
        let stream = connection.accept().await?;
        let kind = stream.header("streamType").unwrap_or_default().to_owned();
        let out = |slot: &mut Option<Outgoing>, stream: &spdy::Stream| {
            *slot = Some(Outgoing::Spdy(stream.sender.clone()));
        };
        let sender = stream.sender.clone();
        match kind.as_str() {
            "error" => out(&mut channels.error, &stream),
            "stdin" if options.stdin => channels.stdin = Some(stream.data),
            "stdout" if options.stdout => out(&mut channels.stdout, &stream),
            "stderr" if options.stderr => out(&mut channels.stderr, &stream),
            "resize" if resizes => channels.resize = Some(stream.data),
            _ => {
                sender.reset().await;
                continue;
            }
        }
        sender.reply().await;
    }
    Some(channels)
}

/// Starts the process and copies its streams. Returns when the exit status has been sent or the client has
/// disconnected.
pub(crate) async fn run<E: ExecBackend>(
    mut channels: Channels,
    options: StreamOptions,
    backend: E,
) {
    let disconnected = channels.disconnected.clone();
    let error = channels.error.take();
    let stdin = channels.stdin.take();
    let resize = channels.resize.take();
    let has_stdin = stdin.is_some();
    let input_delivered = CancellationToken::new();
    let stdout = channels.stdout.take();
    let stderr = channels.stderr.take();
    let outcome = async {
        let process = backend.start(options).await?;
        let Process {
            stdin: process_stdin,
            stdout: process_stdout,
            stderr: process_stderr,
            resize: sizes,
            exit,
        } = process;
        let progress = AtomicU64::new(0);
        let input = async {
            let delivery = async {
                copy_stdin(stdin, process_stdin).await;
                input_delivered.cancel();
            };
            tokio::join!(delivery, forward_resizes(resize, sizes));
            std::future::pending::<()>().await;
        };
        let output = async {
            tokio::join!(
                copy_output(process_stdout, stdout.as_ref(), &progress),
                copy_output(process_stderr, stderr.as_ref(), &progress)
            );
        };
        let ended = async {
            tokio::pin!(output);
            let mut exit = exit;
            let code = tokio::select! {
                code = &mut exit => code,
                () = &mut output => return exit.await,
            };
            loop {
                let before = progress.load(Ordering::Relaxed);
                match timeout(OUTPUT_IDLE_AFTER_EXIT, &mut output).await {
                    Ok(()) => break,
                    Err(_) if progress.load(Ordering::Relaxed) == before => break,
                    Err(_) => {}
                }
            }
            code
        };
        tokio::select! {
            code = ended => code,
            () = input => Err(BackendError("the exec session ended unexpectedly because the task that forwards its input stopped".to_owned())),
        }
    };
    tokio::pin!(outcome);

    let outcome = tokio::select! {
        outcome = &mut outcome => outcome,
        () = disconnected.cancelled() => {
            // The client has disconnected. Keep the session running until the process has received the stdin data
            // that was already sent, followed by EOF.
            if has_stdin {
                let delivery = input_delivered.run_until_cancelled(&mut outcome);
                if let Ok(None) = timeout(INPUT_DELIVERY_TIMEOUT, delivery).await {
                    let _ = timeout(DISCONNECT_GRACE_PERIOD, outcome).await;
                }
            }
            return;
        }
    };
    for stream in [&stdout, &stderr].into_iter().flatten() {
        stream.finish().await;
    }

    if let Some(error) = error {
        let status = channels.status_format.write(&outcome);
        if !status.is_empty() {
            let _ = error.send(status).await;
        }
        error.finish().await;
    }
}

async fn copy_stdin(from: Option<mpsc::Receiver<Bytes>>, to: Option<Writer>) {
    let Some((mut from, mut to)) = from.zip(to) else {
        return;
    };
    while let Some(data) = from.recv().await {
        let written = async {
            to.write_all(&data).await?;
            to.flush().await
        };
        if written.await.is_err() {
            // The process closed its stdin. Returning drops the receiver, which discards further input.
            return;
        }
    }
    let _ = to.shutdown().await;
}

async fn forward_resizes(
    from: Option<mpsc::Receiver<Bytes>>,
    to: Option<mpsc::Sender<TerminalSize>>,
) {
    let Some((mut from, to)) = from.zip(to) else {
        return;
    };
    let mut buffer: Vec<u8> = Vec::new();
    while let Some(data) = from.recv().await {
        buffer.extend_from_slice(&data);
        let mut sizes = serde_json::Deserializer::from_slice(&buffer).into_iter::<TerminalSize>();
        let mut newest = None;
        let mut parsed_count = 0;
        let mut malformed = false;
        for size in sizes.by_ref() {
            match size {
                Ok(size) => newest = Some(size),
                Err(error) => {
                    malformed = !error.is_eof();
                    break;
                }
            }
            parsed_count += 1;
        }

        let read = if parsed_count > 0 || malformed {
            sizes.byte_offset()
        } else {
            0
        };
        if malformed || buffer.len() - read > MAX_RESIZE_BYTES {
            buffer.clear();
        } else {
            buffer.drain(..read);
        }

        if let Some(size) = newest {
            let _ = to.send(size).await;
        }
    }
}

async fn copy_output(from: Option<Reader>, to: Option<&Outgoing>, progress: &AtomicU64) {
    let Some(mut from) = from else { return };
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(CHUNK_BYTES);
        match (&mut from)
            .take(CHUNK_BYTES as u64)
            .read_buf(&mut buffer)
            .await
        {
            // A PTY reports EOF as an error (`EIO`).
            Ok(0) | Err(_) => return,
            Ok(read) => progress.fetch_add(read as u64, Ordering::Relaxed),
        };
        let data = buffer.split().freeze();
        // Output that the client no longer accepts is discarded. A process that blocks on its output would not read the
        // rest of its input.
        if let Some(to) = to {
            let _ = to.send(data).await;
        }
        progress.fetch_add(1, Ordering::Relaxed);
    }
}
