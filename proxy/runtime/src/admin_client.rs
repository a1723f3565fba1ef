//! An admin API client that implements `pilot-agent request GET stats`. Istio users run that command with `kubectl
//! exec`, because the proxy container has no shell and no curl.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, bail};

/// Name of Istio's agent binary.
pub(crate) const AGENT: &str = "pilot-agent";
const USAGE: &str = "usage: pilot-agent request METHOD PATH, such as `request GET stats`";
const ADMIN: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 15000);
const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_HEADERS: usize = 32;

/// Sends a request to the local proxy's admin port and returns the response body.
///
/// # Errors
/// Fails if the arguments are invalid, the proxy does not respond, or the status is not 200.
pub(crate) fn run(args: &[String]) -> anyhow::Result<Vec<u8>> {
    let [command, method, path] = args else {
        bail!(USAGE);
    };
    if command != "request" {
        bail!(USAGE);
    }
    send_request(ADMIN, method, path)
}

fn send_request(address: SocketAddr, method: &str, path: &str) -> anyhow::Result<Vec<u8>> {
    let path = path.trim_start_matches('/');
    let no_response = || format!("no response from the proxy at {address}");
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT).with_context(no_response)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    // With HTTP/1.0, the server ends the response by closing the connection.
    let method = method.to_uppercase();
    let request = format!("{method} /{path} HTTP/1.0\r\nhost: localhost\r\n\r\n");
    // Use a single write: `write!` on a socket sends one packet per format fragment.
    stream.write_all(request.as_bytes())?;
    let mut raw_response = Vec::new();
    stream
        .read_to_end(&mut raw_response)
        .with_context(no_response)?;
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head) = response.parse(&raw_response)? else {
        bail!("incomplete response from the proxy at {address}");
    };
    let status = response.code.unwrap_or(0);
    let body = raw_response.split_off(head);
    if status != 200 {
        let text = String::from_utf8_lossy(&body);
        bail!("{method} /{path}: {status} {}", text.trim_end());
    }
    Ok(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request_with_canned_response(
        raw_response: &'static str,
    ) -> (anyhow::Result<Vec<u8>>, String) {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("bind a port");
        let address = listener.local_addr().expect("local address");
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().expect("accept a connection");
            let mut received = vec![0; 1024];
            let length = stream.read(&mut received).expect("read the request");
            stream
                .write_all(raw_response.as_bytes())
                .expect("write the response");
            String::from_utf8_lossy(&received[..length]).into_owned()
        });
        let result = send_request(address, "get", "stats");
        (
            result,
            server.join().expect("the server thread should not panic"),
        )
    }

    #[test]
    fn returns_body_or_status_error() {
        let (result, received) =
            request_with_canned_response("HTTP/1.1 200 OK\r\nserver: envoy\r\n\r\na: 1\nb: 2\n");
        assert!(
            received.starts_with("GET /stats HTTP/1.0\r\n"),
            "{received}"
        );
        assert_eq!(result.expect("response body"), b"a: 1\nb: 2\n");
        let (result, _) =
            request_with_canned_response("HTTP/1.1 404 Not Found\r\n\r\ninvalid path\n");
        let error = result.expect_err("404 should be an error").to_string();
        assert_eq!(error, "GET /stats: 404 invalid path");
        let args = ["proxy".to_owned(), "sidecar".to_owned()];
        assert!(run(&args).is_err());
    }
}
