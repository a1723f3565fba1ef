//! The binary of the built-in image `trireme.local/hello`: a small HTTP server that reports its pod, node and version.
//! It uses only the standard library and is linked statically, so it runs in an otherwise empty root filesystem.
//!
//! Environment: `PORT` (8080), `VERSION` (v1), `POD_NAME` (the hostname), `NODE_NAME`, `UPSTREAM`
//! (`http://HOST[:PORT]`, called for every greeting), and the greeting's `STATUS` (200) and `DELAY_MS` (0).
//! `CAPACITY` limits the number of concurrent greetings. With `LOAD_RATE` and `LOAD_TIMEOUT_MS`, the program sends requests
//! to `UPSTREAM` instead of serving.
//!
//! Paths: `/healthz` returns `ok`; `/status/CODE` returns that status code; `/delay/MS` delays the response; `/headers`
//! echoes the request headers; `/call/HOST[:PORT]/PATH` calls another service and forwards its response. Any other path
//! returns the greeting, as JSON if `Accept` contains `application/json`.

mod capacity;
mod graceful_shutdown;
mod load;
mod upstream;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Maximum number of open connections; further connections are closed immediately. Each connection uses a thread with a
/// 64 KiB stack.
const MAX_CONNECTIONS: usize = 512;
/// Maximum response delay that a client can request through the `/delay/MS` path.
const MAX_DELAY_MS: u64 = 60_000;
/// Maximum size of a request line and its headers.
const MAX_HEAD_BYTES: u64 = 16 * 1024;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

struct Identity {
    pod: String,
    node: String,
    version: String,
    upstream: Option<upstream::Target>,
    status: u16,
    delay_ms: u64,
    capacity: u64,
}

fn variable(name: &str, otherwise: impl FnOnce() -> String) -> String {
    std::env::var(name)
        .ok()
        .filter(|value| !value.is_empty())
        .unwrap_or_else(otherwise)
}

fn number<T: std::str::FromStr>(name: &str, otherwise: T) -> T {
    let text = variable(name, String::new);
    if text.is_empty() {
        return otherwise;
    }
    text.parse().unwrap_or_else(|_| {
        eprintln!("hello: {name}={text:?} is not a number");
        std::process::exit(2);
    })
}

/// Placeholder that the server reports if the pod name or node name is not available. A pod only knows its node if the
/// manifest sets `NODE_NAME`.
const UNKNOWN: &str = "unknown";

fn main() {
    if let Err(error) = graceful_shutdown::install() {
        eprintln!("hello: failed to install the SIGTERM handler: {error}");
        std::process::exit(1);
    }
    let host = || {
        std::fs::read_to_string("/proc/sys/kernel/hostname")
            .map(|name| name.trim().to_owned())
            .unwrap_or_else(|_| UNKNOWN.to_owned())
    };
    let port_text = variable("PORT", || "8080".to_owned());
    let Ok(port) = port_text.parse::<u16>() else {
        eprintln!("hello: PORT={port_text:?} is not a port number (1 to 65535)");
        std::process::exit(2);
    };

    let identity = Arc::new(Identity {
        pod: variable("POD_NAME", || variable("HOSTNAME", host)),
        node: variable("NODE_NAME", || UNKNOWN.to_owned()),
        version: variable("VERSION", || "v1".to_owned()),
        upstream: upstream::Target::parse(&variable("UPSTREAM", String::new)),
        status: number("STATUS", 200),
        delay_ms: number("DELAY_MS", 0),
        capacity: number("CAPACITY", u64::MAX).max(1),
    });
    if let Some(target) = &identity.upstream
        && let rate @ 0.001.. = number("LOAD_RATE", 0.0)
    {
        return load::run(target, rate, Duration::from_millis(number("LOAD_TIMEOUT_MS", 1000)));
    }

    let listener = TcpListener::bind(SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))
        .or_else(|_| TcpListener::bind(SocketAddr::from(([0, 0, 0, 0], port))));
    let listener = match listener {
        Ok(listener) => listener,
        Err(error) => {
            eprintln!("hello: failed to listen on port {port}: {error}");
            std::process::exit(1);
        }
    };
    println!(
        "hello {} on pod {} listens on port {port}",
        identity.version, identity.pod
    );

    let open = Arc::new(AtomicUsize::new(0));
    for stream in listener.incoming() {
        let Ok(stream) = stream else { continue };
        if open.fetch_add(1, Ordering::SeqCst) >= MAX_CONNECTIONS {
            open.fetch_sub(1, Ordering::SeqCst);
            continue;
        }
        let identity = identity.clone();
        let count = open.clone();
        let spawned = std::thread::Builder::new()
            .stack_size(64 * 1024)
            .spawn(move || {
                // A client that disconnects mid-request is not a server error.
                let _ = serve(stream, &identity);
                count.fetch_sub(1, Ordering::SeqCst);
            });
        if spawned.is_err() {
            open.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

fn serve(stream: TcpStream, identity: &Identity) -> std::io::Result<()> {
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut writer = stream;
    loop {
        let mut line = String::new();
        let mut head = (&mut reader).take(MAX_HEAD_BYTES);
        if head.read_line(&mut line)? == 0 {
            return Ok(());
        }

        let _answering = graceful_shutdown::InFlightRequest::begin();
        let request_line = line.trim().to_owned();
        let mut json = false;
        let mut close = false;
        let mut body_bytes = 0_u64;
        let mut headers = Vec::new();
        loop {
            line.clear();
            if head.read_line(&mut line)? == 0 {
                return Ok(());
            }
            let text = line.trim().to_ascii_lowercase();
            if text.is_empty() {
                break;
            }
            if let Some((name, value)) = line.trim().split_once(':') {
                headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
            }
            let (name, value) = text.split_once(':').unwrap_or((&text, ""));
            match name {
                "accept" => json = value.contains("application/json"),
                "connection" => close = value.contains("close"),
                "content-length" => body_bytes = value.trim().parse().unwrap_or(0),
                _ => {}
            }
        }

        std::io::copy(&mut (&mut reader).take(body_bytes), &mut std::io::sink())?;
        let mut words = request_line.split(' ');
        let method = words.next().unwrap_or("");
        let path = words.next().unwrap_or("/");
        close |= words.next() == Some("HTTP/1.0");

        let (status, passed, body) = respond(path, json, identity, headers);
        // Do not log health probes, which would flood the log.
        if path != "/healthz" {
            println!("{method} {path} {status}");
        }

        let kind = if json {
            "application/json"
        } else {
            "text/plain; charset=utf-8"
        };
        close |= graceful_shutdown::is_shutting_down();

        let connection = if close { "close" } else { "keep-alive" };
        let passed: String = passed
            .iter()
            .map(|(name, value)| format!("{name}: {value}\r\n"))
            .collect();
        write!(
            writer,
            "HTTP/1.1 {status}\r\ncontent-type: {kind}\r\ncontent-length: {}\r\nconnection: {connection}\r\n{passed}\r\n",
            body.len()
        )?;
        if method != "HEAD" {
            writer.write_all(body.as_bytes())?;
        }
        if close {
            return Ok(());
        }
    }
}

/// Returns the headers to forward to the upstream or back to the caller. Tracing and routing headers are kept;
/// hop-by-hop headers are dropped.
fn forwarded_headers(headers: Vec<(String, String)>) -> Vec<(String, String)> {
    let own = [
        "host",
        "connection",
        "keep-alive",
        "content-length",
        "content-type",
        "transfer-encoding",
    ];
    let mut headers = headers;
    headers.retain(|(name, _)| !own.contains(&name.as_str()) && name != "date" && name != "server");
    headers
}

type Response = (String, Vec<(String, String)>, String);

fn respond(path: &str, json: bool, identity: &Identity, headers: Vec<(String, String)>) -> Response {
    let plain = |status: u16, body: String| {
        let word = if status == 200 { "OK" } else { "Asked" };
        (format!("{status} {word}"), Vec::new(), body)
    };
    let bare = path.split('?').next().unwrap_or("/");
    if bare == "/healthz" {
        return plain(200, "ok\n".to_owned());
    }

    if let Some(target) = path
        .strip_prefix("/call/")
        .and_then(upstream::Target::parse)
    {
        return call(&target, headers);
    }

    if bare == "/headers" {
        let lines = headers
            .iter()
            .map(|(name, value)| format!("{name}: {value}\n"));
        return plain(200, lines.collect());
    }

    let requested = bare
        .strip_prefix("/status/")
        .and_then(|code| code.parse::<u16>().ok());
    let status = requested
        .filter(|code| (200..600).contains(code))
        .unwrap_or(identity.status);
    let delay_ms = bare
        .strip_prefix("/delay/")
        .and_then(|text| text.parse().ok());
    let _slot = capacity::Slot::acquire(identity.capacity);
    std::thread::sleep(Duration::from_millis(
        delay_ms.unwrap_or(identity.delay_ms).min(MAX_DELAY_MS),
    ));

    let Identity {
        pod, node, version, ..
    } = identity;
    if json {
        let body = format!(
            "{{\"message\":\"hello\",\"pod\":{},\"node\":{},\"version\":{}}}\n",
            quote(pod),
            quote(node),
            quote(version)
        );
        return plain(status, body);
    }

    let location = if node == UNKNOWN {
        String::new()
    } else {
        format!(" on {node}")
    };
    let own = format!("hello from {pod}{location}, version {version}\n");
    match &identity.upstream {
        Some(target) => {
            let (status, headers, body) = call(target, headers);
            (status, headers, own + &body)
        }
        None => plain(status, own),
    }
}

/// Calls another service and returns its response.
fn call(target: &upstream::Target, headers: Vec<(String, String)>) -> Response {
    match upstream::get(target, &forwarded_headers(headers), upstream::RESPONSE_TIMEOUT) {
        Ok(respond) => (
            format!("{} Upstream", respond.status),
            forwarded_headers(respond.headers),
            String::from_utf8_lossy(&respond.body).into_owned(),
        ),
        Err(error) => (
            "502 Unreachable".to_owned(),
            Vec::new(),
            format!("failed to call the upstream: {error}\n"),
        ),
    }
}

fn quote(text: &str) -> String {
    let mut quoted = String::from("\"");
    for character in text.chars() {
        match character {
            '"' => quoted.push_str("\\\""),
            '\\' => quoted.push_str("\\\\"),
            control if (control as u32) < 0x20 => {
                quoted.push_str(&format!("\\u{:04x}", control as u32));
            }
            other => quoted.push(other),
        }
    }
    quoted.push('"');
    quoted
}
