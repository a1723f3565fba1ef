//! The options of Kubernetes components that Trireme rejects, with what it does instead. The table applies to both the
//! command line and the configuration file.

use clap::error::{ContextKind, ContextValue, ErrorKind};

pub(super) const KUBELET_CONFIGURATION: &str =
    "Trireme reads no KubeletConfiguration; use the options that `trireme node --help` lists";

/// Returns what Trireme does instead of an option. Names in camel case are KubeletConfiguration fields without a flag.
pub(super) fn advice_for(option: &str) -> Option<&'static str> {
    let advice = match option {
        "anonymous-auth" => "set `anonymous` in the file that --authentication-config names",
        "config-dir" => KUBELET_CONFIGURATION,
        "cpu-cfs-quota-period" => "the CFS period is always 100 ms",
        "crashLoopBackOff" => "the maximum restart delay is always 300 s",
        "eviction-soft" | "eviction-soft-grace-period" | "eviction-minimum-reclaim" => {
            "nodes have only the thresholds of --eviction-hard"
        }
        "fail-swap-on" | "memorySwap" => {
            "nodes start even if swap is enabled, and on cgroup v2 containers do not swap, as with `NoSwap`"
        }
        "feature-gates" => "the set of features is fixed; see \"Feature gates\" in the manual",
        "imageMaximumGCAge" => "unused images are removed only to free disk space",
        "kube-apiserver-arg" | "kube-controller-manager-arg" | "kube-scheduler-arg" => {
            "this component is part of the server; use the options that `trireme server --help` lists"
        }
        "kube-proxy-arg" | "kubelet-arg" => {
            "this component is part of the node agent; use the options that `trireme node --help` lists, such as --max-pods"
        }
        "peer-advertise-ip" | "peer-advertise-port" | "peer-ca-file" => {
            "during an upgrade, a server returns 404 for a kind that only newer servers have"
        }
        "service-account-signing-endpoint" => "servers sign service account tokens themselves",
        "shutdownGracePeriodByPodPriority" => {
            "pods stop within --shutdown-grace-seconds, with critical pods last"
        }
        "tls-cert-file" | "tls-private-key-file" => {
            "the cluster CA issues the serving certificates, which are renewed automatically; --tls-san adds names to a server's"
        }
        "tracing" | "tracing-config-file" => {
            "servers and node agents export metrics and logs, but no spans"
        }
        _ => return None,
    };
    Some(advice)
}

/// Replaces clap's error for an unknown flag if the flag is in the table. Returns any other error unchanged.
pub fn explain_unknown_flag(error: clap::Error) -> clap::Error {
    if error.kind() == ErrorKind::UnknownArgument
        && let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg)
        && let Some(advice) = flag.strip_prefix("--").and_then(advice_for)
    {
        let message = format!("{flag} is not supported: {advice}\n");
        return clap::Error::raw(ErrorKind::UnknownArgument, message);
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upstream_flags_are_rejected_with_advice() {
        for (line, expected) in [
            (
                "server --feature-gates=A=true",
                "--feature-gates is not supported",
            ),
            ("server --tracing-config-file f", "no spans"),
            ("server --peer-ca-file f", "returns 404"),
            ("server --service-account-signing-endpoint s", "themselves"),
            ("server --kube-scheduler-arg v=2", "part of the server"),
            ("node --kubelet-arg=max-pods=9", "part of the node agent"),
            ("node --cpu-cfs-quota-period 5ms", "100 ms"),
            ("node --tls-cert-file f", "cluster CA"),
            ("node --max-pod 9", "unexpected argument"),
        ] {
            let arguments = ["trireme"].into_iter().chain(line.split(' '));
            let error = crate::command()
                .try_get_matches_from(arguments)
                .unwrap_err();
            let message = explain_unknown_flag(error).to_string();
            assert!(message.contains(expected), "{line}: {message}");
        }
    }
}
