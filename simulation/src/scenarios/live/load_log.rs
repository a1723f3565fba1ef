//! Reads the results of requests from the log of a live load generator.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use http::Method;
use http_body_util::BodyExt;

use crate::scenarios::load::CONTAINER_NAME;
use crate::scenarios::recorder::Recorder;
use crate::scenarios::rest::RestClient;

/// A line of the log: `STATUS MICROSECONDS`.
struct LoggedRequest {
    /// `None` if there was no response, which the log writes as status 0.
    status: Option<u16>,
    latency: Duration,
}

impl LoggedRequest {
    fn parse(line: &str) -> Option<LoggedRequest> {
        let (status, micros) = line.split_once(' ')?;
        let status: u16 = status.parse().ok()?;
        Some(LoggedRequest {
            status: (status != 0).then_some(status),
            latency: Duration::from_micros(micros.parse().ok()?),
        })
    }
}

/// Records each request to `service` that `pod` logs. The end of the log is an error, because guards need the results.
pub async fn record_requests(
    rest: &RestClient,
    pod: &str,
    service: &str,
    recorder: &RefCell<Recorder>,
) -> Result<()> {
    let pods = rest.pods_path();
    let path = format!("{pods}/{pod}/log?container={CONTAINER_NAME}&follow=true&tailLines=1");
    let response = rest.send(Method::GET, &path, None).await?;
    ensure!(
        response.status().is_success(),
        "failed to read the log of pod {pod}: {}",
        response.status()
    );

    let mut body = response.into_body();
    let mut buffer = String::new();
    while let Some(Ok(frame)) = body.frame().await {
        buffer += &String::from_utf8_lossy(&frame.into_data().unwrap_or_default());
        let Some(last_newline) = buffer.rfind('\n') else {
            continue;
        };

        let complete_lines = buffer.drain(..=last_newline);
        for line in complete_lines.as_str().lines() {
            let request = LoggedRequest::parse(line).with_context(|| {
                format!("pod {pod} logged {line:?}; its node may run an older release")
            })?;
            recorder
                .borrow_mut()
                .record_request(service, request.status, request.latency);
        }
    }
    bail!("the log of load generator {pod} has ended")
}
