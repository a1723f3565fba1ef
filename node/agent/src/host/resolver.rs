//! The host's resolver configuration.

use std::path::Path;

/// The file in which systemd-resolved lists the resolvers behind its stub.
const RESOLVED_UPSTREAMS: &str = "/run/systemd/resolve/resolv.conf";

/// Returns the configuration for a pod with its own network namespace, which cannot reach a resolver on the host's
/// loopback address. If the real resolvers are unknown, the pod uses `forwarder`.
pub(crate) fn for_pods(path: &Path, forwarder: std::net::IpAddr) -> String {
    let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
    let is_reachable = |text: &str| {
        trireme_network::dns::upstreams(text, forwarder)
            .first()
            .map(|upstream| !upstream.ip().is_loopback())
    };
    let text = read(path);
    if is_reachable(&text) != Some(false) {
        return text;
    }
    let upstreams = read(RESOLVED_UPSTREAMS.as_ref());
    if text.contains("127.0.0.53") && is_reachable(&upstreams) == Some(true) {
        return upstreams;
    }
    let others: Vec<_> = text
        .lines()
        .filter(|line| !line.trim_start().starts_with("nameserver"))
        .collect();
    format!("nameserver {forwarder}\n{}", others.join("\n"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_loopback_resolver_is_replaced() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (resolver, expected) in [("::1", "169.254.20.10"), ("192.0.2.1", "192.0.2.1")] {
            std::fs::write(&file, format!("nameserver {resolver}\nsearch a")).unwrap();
            assert_eq!(
                super::for_pods(file.path(), [169, 254, 20, 10].into()),
                format!("nameserver {expected}\nsearch a")
            );
        }
    }
}
