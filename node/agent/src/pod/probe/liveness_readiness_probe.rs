//! Runs one liveness, readiness or startup probe.

use super::error::ProbeError;
use super::{Target, grpc_health, http_get, run, tcp_socket};
use crate::pod::environment;
use k8s_openapi::api::core::v1::Probe;
use std::time::Duration;
use trireme_node_lifecycle::ProbeOutcome;

/// Runs the probe once and returns its outcome.
pub(crate) async fn probe(target: &Target<'_>, probe: &Probe) -> ProbeOutcome {
    let seconds = probe
        .timeout_seconds
        .and_then(|s| u64::try_from(s).ok())
        .unwrap_or(1)
        .max(1);
    let timeout = Duration::from_secs(seconds);
    let result = if let Some(exec) = &probe.exec {
        // Expand `$(NAME)` references in the probe's command. Only environment variables that have a literal `value` in
        // the pod spec can be resolved.
        let variables = target.container.env.iter().flatten();
        let variables = variables
            .map(|variable| {
                (
                    variable.name.clone(),
                    variable.value.clone().unwrap_or_default(),
                )
            })
            .collect();
        let args = exec.command.iter().flatten();
        let command: Vec<String> = args
            .map(|arg| environment::expand(arg, &variables))
            .collect();
        run(target, &command, timeout).await
    } else if let Some(action) = &probe.http_get {
        match http_get::get(target, action, "kube-probe/1.36", timeout).await {
            Ok((200..300, _)) => Ok(()),
            Ok((300..400, body)) => {
                return ProbeOutcome::Warning(format!(
                    "Probe terminated redirects, Response body: {body}"
                ));
            }
            Ok((status, _)) => Err(ProbeError::HttpStatus(status)),
            Err(failure) => Err(failure),
        }
    } else if let Some(tcp) = &probe.tcp_socket {
        tcp_socket(target, tcp, timeout).await
    } else if let Some(grpc) = &probe.grpc {
        grpc_health(target, grpc, timeout).await
    } else {
        Err(ProbeError::MissingProbeHandler {
            container: target.container.name.clone(),
        })
    };
    match result {
        Ok(()) => ProbeOutcome::Success,
        Err(error) if error.is_inconclusive() => ProbeOutcome::Unknown(error.to_string()),
        Err(error) => ProbeOutcome::Failure(error.to_string()),
    }
}
