//! Hostname handling: short names, wildcard matching and specificity.

/// The cluster's DNS domain, which is not configurable.
pub const CLUSTER_DOMAIN: &str = "cluster.local";

/// Returns the fully qualified DNS name of a Kubernetes Service.
pub fn service(name: &str, namespace: &str) -> String {
    format!("{name}.{namespace}.svc.{CLUSTER_DOMAIN}")
}

/// Resolves a host that is written in an object in `namespace`. A name without a dot refers to a Service in that
/// namespace.
pub fn resolve(host: &str, namespace: &str) -> String {
    let host = host.to_ascii_lowercase();
    if host.is_empty() || host.contains('.') || host.contains('*') {
        host
    } else {
        service(&host, namespace)
    }
}

pub fn is_wildcard(host: &str) -> bool {
    host.starts_with('*')
}

/// Returns true if the two hosts overlap: at least one hostname matches both. Either host may be a wildcard.
pub fn matches(one: &str, other: &str) -> bool {
    match (one.strip_prefix('*'), other.strip_prefix('*')) {
        (Some(one), Some(other)) => one.ends_with(other) || other.ends_with(one),
        (Some(suffix), None) => other.ends_with(suffix),
        (None, Some(suffix)) => one.ends_with(suffix),
        (None, None) => one == other,
    }
}

/// Returns true if `outer` matches every name that `inner` matches.
pub fn covers(outer: &str, inner: &str) -> bool {
    match (outer.strip_prefix('*'), inner.strip_prefix('*')) {
        (Some(outer), Some(inner)) => inner.ends_with(outer),
        (Some(suffix), None) => inner.ends_with(suffix),
        (None, Some(_)) => false,
        (None, None) => outer == inner,
    }
}

/// Orders hosts from most to least specific: exact before wildcard, longer before shorter, then by name.
pub fn by_specificity(one: &str, other: &str) -> std::cmp::Ordering {
    is_wildcard(one)
        .cmp(&is_wildcard(other))
        .then(other.len().cmp(&one.len()))
        .then(one.cmp(other))
}

/// Returns the short names by which clients in a namespace can reach a Service: `web.shop` and `web.shop.svc`, and
/// within the same namespace also `web`.
pub fn aliases(host: &str, client_namespace: &str) -> Vec<String> {
    let suffix = format!(".svc.{CLUSTER_DOMAIN}");
    let Some(short) = host.strip_suffix(&suffix) else {
        return Vec::new();
    };
    let Some((name, namespace)) = short.rsplit_once('.') else {
        return Vec::new();
    };
    if is_wildcard(host) {
        return Vec::new();
    }
    let mut names = Vec::with_capacity(3);
    if namespace == client_namespace {
        names.push(name.to_owned());
    }
    names.push(format!("{name}.{namespace}"));
    names.push(format!("{name}.{namespace}.svc"));
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_match_and_cover() {
        assert!(matches("*.example.com", "a.example.com"));
        assert!(matches("a.example.com", "*.example.com"));
        assert!(matches("*.com", "*.example.com"));
        assert!(!matches("*.example.com", "example.com"));
        assert!(matches("*", "anything"));
        assert!(covers("*.com", "*.example.com"));
        assert!(!covers("*.example.com", "*.com"));
        assert!(!covers("a.com", "*"));
    }

    #[test]
    fn short_name_resolves_in_object_namespace() {
        assert_eq!(resolve("reviews", "shop"), "reviews.shop.svc.cluster.local");
        assert_eq!(resolve("reviews.shop", "x"), "reviews.shop");
        assert_eq!(resolve("*", "shop"), "*");
    }

    #[test]
    fn aliases_depend_on_client_namespace() {
        let host = "web.shop.svc.cluster.local";
        assert_eq!(aliases(host, "shop"), ["web", "web.shop", "web.shop.svc"]);
        assert_eq!(aliases(host, "other"), ["web.shop", "web.shop.svc"]);
        assert!(aliases("api.example.com", "shop").is_empty());
    }
}
