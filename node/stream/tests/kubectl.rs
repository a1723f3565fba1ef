//! Compatibility tests that run real kubectl against a fake API server with one pod.
//!
//! The tests use the `kubectl` on `PATH` and any binaries in the colon-separated `TRIREME_KUBECTL`. If no kubectl
//! binary is found, the tests print a skip message and pass.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use trireme_stream::{
    BackendError, ExecBackend, PortForwardBackend, PortForwardOptions, Process, Sessions,
    StreamOptions, TerminalSize, serve_exec, serve_port_forward,
};

/// An exec backend that runs the command on the host.
struct Shell {
    command: Vec<String>,
    sizes: Arc<Mutex<Vec<TerminalSize>>>,
}

impl ExecBackend for Shell {
    async fn start(self, streams: StreamOptions) -> Result<Process, BackendError> {
        let (program, arguments) = self
            .command
            .split_first()
            .ok_or(BackendError("no command".into()))?;
        let mut child = tokio::process::Command::new(program)
            .args(arguments)
            .stdin(if streams.stdin {
                Stdio::piped()
            } else {
                Stdio::null()
            })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| BackendError(format!("{program}: {error}")))?;

        let (resize, mut sizes) = mpsc::channel(4);
        let seen = self.sizes.clone();
        tokio::spawn(async move {
            while let Some(size) = sizes.recv().await {
                seen.lock().unwrap().push(size);
            }
        });
        Ok(Process {
            stdin: child.stdin.take().map(|stdin| Box::pin(stdin) as _),
            stdout: child.stdout.take().map(|stdout| Box::pin(stdout) as _),
            stderr: child.stderr.take().map(|stderr| Box::pin(stderr) as _),
            resize: Some(resize),
            exit: Box::pin(async move {
                let status = child
                    .wait()
                    .await
                    .map_err(|error| BackendError(error.to_string()))?;
                Ok(status.code().unwrap_or(137))
            }),
        })
    }
}

/// A port-forward backend that echoes on port 8080 until the client closes. Other ports refuse connections.
struct Echo;

impl PortForwardBackend for Echo {
    type Stream = tokio::io::DuplexStream;

    async fn connect(&self, port: u16) -> Result<Self::Stream, BackendError> {
        if port != 8080 {
            return Err(BackendError(format!(
                "dial tcp4 127.0.0.1:{port}: connect: connection refused"
            )));
        }
        let (ours, theirs) = tokio::io::duplex(4096);
        tokio::spawn(async move {
            let (mut read, mut write) = tokio::io::split(theirs);
            let _ = tokio::io::copy(&mut read, &mut write).await;
            let _ = write.shutdown().await;
        });
        Ok(ours)
    }
}

fn json(value: serde_json::Value) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(value.to_string())));
    response
        .headers_mut()
        .insert("content-type", "application/json".parse().unwrap());
    response
}

fn handle(
    request: Request<Incoming>,
    sessions: &Sessions,
    sizes: &Arc<Mutex<Vec<TerminalSize>>>,
) -> Response<Full<Bytes>> {
    let query = request.uri().query().unwrap_or_default().to_owned();
    match request.uri().path() {
        "/api" => json(serde_json::json!({"kind": "APIVersions", "versions": ["v1"]})),
        "/apis" => {
            json(serde_json::json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": []}))
        }
        "/api/v1" => json(
            serde_json::json!({"kind": "APIResourceList", "groupVersion": "v1", "resources": [
                {"name": "pods", "singularName": "pod", "namespaced": true, "kind": "Pod", "verbs": ["get", "list"], "shortNames": ["po"]},
            ]}),
        ),
        "/api/v1/namespaces/default/pods/p" => json(serde_json::json!({
            "kind": "Pod", "apiVersion": "v1",
            "metadata": {"name": "p", "namespace": "default", "uid": "u"},
            "spec": {"containers": [{"name": "c", "image": "i", "stdin": true, "tty": true, "ports": [{"containerPort": 8080}]}]},
            "status": {"phase": "Running"},
        })),
        "/api/v1/namespaces/default/pods/p/exec" => {
            let command = form_urlencoded::parse(query.as_bytes())
                .filter(|(name, _)| name == "command")
                .map(|(_, value)| value.into_owned())
                .collect();
            let options = StreamOptions::from_query(&query).unwrap();
            serve_exec(
                request,
                options,
                Shell {
                    command,
                    sizes: sizes.clone(),
                },
                sessions,
            )
        }
        "/api/v1/namespaces/default/pods/p/portforward" => {
            let options = PortForwardOptions {
                pod: "p_default".into(),
                uid: "u".into(),
            };
            serve_port_forward(request, options, Echo, sessions)
        }
        _ => {
            let mut response = json(
                serde_json::json!({"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}),
            );
            *response.status_mut() = StatusCode::NOT_FOUND;
            response
        }
    }
}

struct Api {
    address: SocketAddr,
    sessions: Sessions,
    sizes: Arc<Mutex<Vec<TerminalSize>>>,
    runtime: tokio::runtime::Runtime,
    home: tempfile::TempDir,
}

impl Api {
    fn start() -> Api {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let sessions = Sessions::new();
        let sizes = Arc::new(Mutex::new(Vec::new()));
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let owner = sessions.clone();
        let seen = sizes.clone();
        runtime.spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let owner = owner.clone();
                let seen = seen.clone();
                tokio::spawn(async move {
                    let service = service_fn(move |request| {
                        let response = handle(request, &owner, &seen);
                        async move { Ok::<_, !>(response) }
                    });
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service)
                        .with_upgrades()
                        .await;
                });
            }
        });
        Api {
            address,
            sessions,
            sizes,
            runtime,
            home: tempfile::tempdir().unwrap(),
        }
    }

    fn kubectl(&self, client: &Client, arguments: &[&str]) -> Command {
        let mut command = Command::new("timeout");
        command
            .args(["60"])
            .arg(&client.binary)
            .arg(format!("--server=http://{}", self.address))
            .args(arguments);
        command
            .env("HOME", self.home.path())
            .env_remove("KUBECONFIG");
        command.env(
            "KUBECTL_REMOTE_COMMAND_WEBSOCKETS",
            client.websockets.to_string(),
        );
        command.env(
            "KUBECTL_PORT_FORWARD_WEBSOCKETS",
            client.websockets.to_string(),
        );
        command
    }

    /// Runs kubectl, and retries if the run hits a race condition in kubectl 1.32 and earlier. When the race occurs,
    /// kubectl receives data before it has created its streams. It then discards the data and logs "Unknown stream id".
    fn run(&self, client: &Client, arguments: &[&str], input: &[u8]) -> Output {
        loop {
            let output = self.run_once(client, arguments, input);
            if !String::from_utf8_lossy(&output.stderr).contains("Unknown stream id") {
                return output;
            }
        }
    }

    fn run_once(&self, client: &Client, arguments: &[&str], input: &[u8]) -> Output {
        let mut command = self.kubectl(client, arguments);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdin = child.stdin.take().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                let _ = stdin.write_all(input);
            });
            child.wait_with_output().unwrap()
        })
    }

    /// Waits until every session has finished by itself.
    fn wait_for_sessions(&self) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while !self.sessions.is_empty() {
            assert!(
                Instant::now() < deadline,
                "{} sessions are still running",
                self.sessions.len()
            );
            std::thread::yield_now();
        }
    }
}

#[derive(Debug, Clone)]
struct Client {
    binary: PathBuf,
    /// True to use WebSockets, the default in newer kubectl versions. Older ones only support SPDY.
    websockets: bool,
}

fn clients() -> Vec<Client> {
    let more = std::env::var("TRIREME_KUBECTL").unwrap_or_default();
    let mut clients = Vec::new();
    for binary in more
        .split(':')
        .filter(|path| !path.is_empty())
        .chain(["kubectl"])
    {
        if Command::new(binary)
            .args(["version", "--client"])
            .output()
            .is_ok_and(|output| output.status.success())
        {
            clients.push(Client {
                binary: binary.into(),
                websockets: true,
            });
            clients.push(Client {
                binary: binary.into(),
                websockets: false,
            });
        }
    }
    if clients.is_empty() {
        trireme_testing::skip("kubectl is not installed; run scripts/peers.sh");
    }
    clients
}

#[test]
fn exec_carries_streams_and_exit_codes() {
    let api = Api::start();
    for client in clients() {
        let script = "echo to-out; echo to-err >&2; exit 7";
        let output = api.run(&client, &["exec", "p", "--", "sh", "-c", script], b"");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(
            String::from_utf8_lossy(&output.stdout),
            "to-out\n",
            "{client:?}: {stderr}"
        );
        assert!(
            stderr.contains("to-err\n") && stderr.contains("exit code 7"),
            "{client:?}: {stderr}"
        );
        assert_eq!(output.status.code(), Some(7), "{client:?}");

        let output = api.run(&client, &["exec", "p", "--", "true"], b"");
        assert!(
            output.status.success(),
            "{client:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );

        let output = api.run(&client, &["exec", "p", "--", "/no/such/program"], b"");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && stderr.contains("/no/such/program: No such file"),
            "{client:?}: {stderr}"
        );
    }
    api.wait_for_sessions();
}

#[test]
fn exec_streams_large_data_both_ways() {
    let api = Api::start();
    let input: Vec<u8> = (0..3_000_000u32)
        .map(|number| (number * 7 / 3) as u8)
        .collect();
    for client in clients() {
        let output = api.run(&client, &["exec", "-i", "p", "--", "cat"], &input);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{client:?}: {stderr}");
        assert!(
            output.stdout == input,
            "{client:?}: {} of {} bytes",
            output.stdout.len(),
            input.len()
        );
        // The process exits without reading all of its input.
        let output = api.run(
            &client,
            &["exec", "-i", "p", "--", "head", "-c", "5"],
            &input,
        );
        assert_eq!(output.stdout, input[..5], "{client:?}");
        assert!(output.status.success(), "{client:?}");
    }
    api.wait_for_sessions();
}

#[test]
fn terminal_size_is_reported() {
    let api = Api::start();
    for client in clients() {
        let inner = format!(
            "stty rows 33 cols 99; {} --server=http://{} exec -it p -- sh -c 'read line; echo got $line'",
            client.binary.display(),
            api.address
        );
        let mut command = Command::new("script");
        command
            .args(["-qec", &inner, "/dev/null"])
            .env("HOME", api.home.path())
            .env_remove("KUBECONFIG");
        command.env(
            "KUBECTL_REMOTE_COMMAND_WEBSOCKETS",
            client.websockets.to_string(),
        );
        command.stdin(Stdio::piped()).stdout(Stdio::piped());

        let Ok(mut child) = command.spawn() else {
            trireme_testing::skip("script(1) is not installed");
            return;
        };
        let mut stdin = child.stdin.take().unwrap();

        // Wait until the server has received the terminal size from kubectl, and only then type the input.
        let deadline = Instant::now() + Duration::from_secs(20);
        while !api.sizes.lock().unwrap().contains(&TerminalSize {
            width: 99,
            height: 33,
        }) {
            assert!(
                Instant::now() < deadline,
                "{client:?}: {:?}",
                api.sizes.lock().unwrap()
            );
            std::thread::yield_now();
        }

        api.sizes.lock().unwrap().clear();
        stdin.write_all(b"typed\n").unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains("got typed"),
            "{client:?}: {output:?}"
        );
    }
    api.wait_for_sessions();
}

#[test]
fn client_disconnect_kills_process() {
    let api = Api::start();
    for client in clients() {
        let mut command = api.kubectl(
            &client,
            &["exec", "p", "--", "sh", "-c", "echo $$; exec sleep 1000"],
        );
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut pid = [0; 16];
        let read = child.stdout.as_mut().unwrap().read(&mut pid).unwrap();
        let pid = String::from_utf8_lossy(&pid[..read]).trim().to_owned();
        assert!(std::fs::exists(format!("/proc/{pid}")).unwrap());

        // The child process is `timeout(1)`, which wraps kubectl. Terminating it disconnects the client, because it
        // forwards the signal to kubectl.
        assert!(
            Command::new("kill")
                .arg(child.id().to_string())
                .status()
                .unwrap()
                .success()
        );
        child.wait().unwrap();
        api.wait_for_sessions();

        let deadline = Instant::now() + Duration::from_secs(10);
        while std::fs::read_to_string(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|line| line.starts_with("sleep"))
        {
            assert!(
                Instant::now() < deadline,
                "{client:?}: process {pid} is still running"
            );
            std::thread::yield_now();
        }
    }
}

#[test]
fn ports_are_forwarded() {
    let api = Api::start();
    for client in clients() {
        let mut command = api.kubectl(&client, &["port-forward", "pod/p", ":8080", ":9090"]);
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdout = std::io::BufReader::new(child.stdout.take().unwrap());
        let mut local = |to: &str| loop {
            let mut line = String::new();
            assert!(
                std::io::BufRead::read_line(&mut stdout, &mut line).unwrap() > 0,
                "{client:?}"
            );
            if let Some(rest) = line.trim().strip_prefix("Forwarding from 127.0.0.1:")
                && let Some(port) = rest.strip_suffix(&format!(" -> {to}"))
            {
                return port.parse::<u16>().unwrap();
            }
        };

        let open = local("8080");
        let closed = local("9090");
        // Use several concurrent connections, each with more data than any flow control window.
        std::thread::scope(|scope| {
            for index in 0..3u8 {
                let client = &client;
                scope.spawn(move || {
                    let sent = vec![index; 600_000];
                    let mut stream = TcpStream::connect(("127.0.0.1", open)).unwrap();
                    stream
                        .set_read_timeout(Some(Duration::from_secs(20)))
                        .unwrap();
                    let mut writing = stream.try_clone().unwrap();
                    let copy = sent.clone();
                    let writer = std::thread::spawn(move || {
                        writing.write_all(&copy).unwrap();
                        writing.shutdown(std::net::Shutdown::Write).unwrap();
                    });
                    let mut echoed = Vec::new();
                    stream.read_to_end(&mut echoed).unwrap();
                    writer.join().unwrap();
                    assert!(
                        echoed == sent,
                        "{client:?}: {} of {} bytes",
                        echoed.len(),
                        sent.len()
                    );
                });
            }
        });

        let mut stream = TcpStream::connect(("127.0.0.1", closed)).unwrap();
        let _ = stream.read(&mut [0; 10]);
        let mut stderr = std::io::BufReader::new(child.stderr.take().unwrap());
        let mut message = String::new();
        while !message.contains("error forwarding port 9090 to pod p_default, uid u: dial tcp4 127.0.0.1:9090: connect: connection refused") {
            assert!(std::io::BufRead::read_line(&mut stderr, &mut message).unwrap() > 0, "{client:?}: {message}");
        }

        // Kill `kubectl port-forward` in case it is still running. Newer versions exit at the first forwarding error,
        // but older ones do not.
        let _ = Command::new("kill").arg(child.id().to_string()).status();
        child.wait().unwrap();
        api.wait_for_sessions();
    }
}

#[test]
fn invalid_upgrades_are_rejected() {
    let api = Api::start();
    let send = |path: &str, headers: &str| {
        let mut stream = TcpStream::connect(api.address).unwrap();
        write!(
            stream,
            "GET /api/v1/namespaces/default/pods/p/{path} HTTP/1.1\r\nHost: x\r\n{headers}\r\n"
        )
        .unwrap();
        let mut response = vec![0; 4096];
        let read = stream.read(&mut response).unwrap();
        String::from_utf8_lossy(&response[..read]).into_owned()
    };

    let response = send("exec?stdout=1", "");
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains("Upgrade request required"),
        "{response}"
    );

    let response = send(
        "exec?stdout=1",
        "Connection: Upgrade\r\nUpgrade: SPDY/3.1\r\nX-Stream-Protocol-Version: v9\r\n",
    );
    assert!(
        response.starts_with("HTTP/1.1 403") && response.contains("unable to negotiate protocol"),
        "{response}"
    );

    let response = send(
        "exec?stdout=1",
        "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Protocol: v4.channel.k8s.io\r\n",
    );
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains("Sec-WebSocket-Key"),
        "{response}"
    );

    let response = send(
        "portforward",
        "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Protocol: other\r\n",
    );
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains("unable to negotiate protocol"),
        "{response}"
    );
    assert!(StreamOptions::from_query("tty=1").is_err());
    assert_eq!(
        StreamOptions::from_query("input=1&output=1&error=1&tty=1").unwrap(),
        StreamOptions {
            stdin: true,
            stdout: true,
            stderr: false,
            tty: true
        }
    );
    api.runtime.block_on(api.sessions.shutdown());
}

#[test]
fn shutting_down_ends_the_sessions() {
    let api = Api::start();
    for client in clients().into_iter().take(1) {
        let mut command = api.kubectl(
            &client,
            &["exec", "p", "--", "sh", "-c", "echo up; exec sleep 1000"],
        );
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        child
            .stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut [0; 3])
            .unwrap();
        assert_eq!(api.sessions.len(), 1);
        api.runtime.block_on(api.sessions.shutdown());
        assert!(api.sessions.is_empty());
        child.wait().unwrap();
    }
}

#[tokio::test]
async fn websocket_without_subprotocol_uses_v1() {
    use tokio_tungstenite::tungstenite::Message;
    let api = tokio::task::spawn_blocking(Api::start).await.unwrap();
    let mut stream = tokio::net::TcpStream::connect(api.address).await.unwrap();
    let request = "GET /api/v1/namespaces/default/pods/p/exec?stdout=1&command=echo&command=hi HTTP/1.1\r\nHost: x\r\n\
                   Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    assert!(head.starts_with(b"HTTP/1.1 101"));
    let role = tokio_tungstenite::tungstenite::protocol::Role::Client;
    let mut socket = tokio_tungstenite::WebSocketStream::from_raw_socket(stream, role, None).await;
    let mut messages = Vec::new();
    while let Some(Ok(message)) = futures_util::StreamExt::next(&mut socket).await {
        match message {
            Message::Binary(data) => messages.push(data),
            Message::Close(_) => break,
            _ => {}
        }
    }
    assert_eq!(messages, [&b"\x01"[..], b"\x01hi\n"]);
    drop(socket);
    tokio::task::spawn_blocking(move || drop(api))
        .await
        .unwrap();
}

#[test]
fn ports_are_forwarded_over_the_channels_of_a_websocket() {
    use tokio_tungstenite::tungstenite::{self, ClientRequestBuilder, Message};
    let api = Api::start();
    let open = |query: &str, protocol: &str| {
        let url = format!("ws://x/api/v1/namespaces/default/pods/p/portforward?{query}");
        let request = ClientRequestBuilder::new(url.parse().unwrap()).with_sub_protocol(protocol);
        let stream = TcpStream::connect(api.address).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        tungstenite::client(request, stream)
            .map(|(socket, _)| socket)
            .map_err(|error| error.to_string())
    };

    let mut socket = open("ports=81,8080", "v4.channel.k8s.io").unwrap();
    for greeting in [[0, 81, 0], [1, 81, 0], [2, 0x90, 0x1f], [3, 0x90, 0x1f]] {
        assert_eq!(socket.read().unwrap().into_data(), greeting[..]);
    }
    let error_frame = socket.read().unwrap().into_data();
    assert!(
        error_frame.starts_with(b"\x01error forwarding port 81"),
        "{error_frame:?}"
    );
    socket.send(Message::binary(&b"\x02there"[..])).unwrap();
    assert_eq!(socket.read().unwrap().into_data(), "\x02there");
    socket = open("port=8080", "v4.base64.channel.k8s.io").unwrap();
    socket.send(Message::text("0aGk=")).unwrap();
    for message in ["0kB8=", "1kB8=", "0aGk="] {
        assert_eq!(socket.read().unwrap(), Message::text(message));
    }

    drop(socket);
    api.wait_for_sessions();
    for query in ["", "ports=0", "ports=http"] {
        let error = open(query, "v4.channel.k8s.io").unwrap_err();
        assert!(error.contains("400"), "{query}: {error}");
    }
}

/// The fabric8 client uploads a file in this way, and fails unless the server confirms the close.
#[test]
fn a_client_that_closes_its_websocket_gets_a_close_frame() {
    use tokio_tungstenite::tungstenite::{self, ClientRequestBuilder, Message};
    let api = Api::start();
    let url = "ws://x/api/v1/namespaces/default/pods/p/exec?stdin=1&stderr=1&command=cat";
    let request =
        ClientRequestBuilder::new(url.parse().unwrap()).with_sub_protocol("v4.channel.k8s.io");
    let stream = TcpStream::connect(api.address).unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    let (mut socket, _) = tungstenite::client(request, stream).unwrap();

    socket.send(Message::binary(&b"\x00content"[..])).unwrap();
    socket.close(None).unwrap();
    while !socket.read().unwrap().is_close() {}
    drop(socket);
    api.wait_for_sessions();
}
