//! Detects the access-control annotations of other ingress controllers. The built-in gateway implements none of these
//! annotations, so serving an Ingress that has such an annotation would expose its backends without the intended
//! protection.

/// Words that identify an ingress controller in the prefix of an annotation, such as `nginx` in
/// `nginx.ingress.kubernetes.io/`. Some controllers allow a custom annotation prefix, but such a prefix usually still
/// contains one of these words.
const CONTROLLERS: [&str; 16] = [
    "ingress",
    "nginx",
    "haproxy",
    "traefik",
    "kong",
    "apisix",
    "contour",
    "f5.com",
    "citrix",
    "pomerium",
    "higress",
    "ambassador",
    "zalando",
    "bunkerweb",
    "ngrok",
    "kubernetes.azure.com",
];

/// An ingress controller's annotation is assumed to control access if its name contains one of these words. Words such
/// as `snippet` are included because free-form configuration can contain access-control settings.
const WORDS: [&str; 31] = [
    "acl",
    "auth",
    "authentication",
    "authorization",
    "authreq",
    "authsignin",
    "authtls",
    "basicauth",
    "deny",
    "filter",
    "jwt",
    "middleware",
    "middlewares",
    "mtls",
    "oauth",
    "oauth2",
    "oidc",
    "plugin",
    "plugins",
    "policies",
    "policy",
    "predicate",
    "shield",
    "snippet",
    "snippets",
    "waf",
    "wafv2",
    "modsecurity",
    "owasp",
    "passthrough",
    "cidrs",
];

/// An ingress controller's annotation is also assumed to control access if its name, with separators such as `-`
/// removed, contains one of these substrings.
const FRAGMENTS: [&str; 19] = [
    "allowlist",
    "whitelist",
    "denylist",
    "blacklist",
    "blocklist",
    "sourcerange",
    "allowedips",
    "allowedusers",
    "alloweddomains",
    "allowedidpclaims",
    "clientca",
    "clientcert",
    "verifyclient",
    "tlsoptions",
    "configbackend",
    "configfrontend",
    "securitygroups",
    "appprotect",
    "useprivateip",
];

/// Annotation names, without separators, that look like access control but do not restrict which clients can connect.
/// They are exceptions to `WORDS` and `FRAGMENTS`.
const UNRELATED: [&str; 7] = [
    "limitwhitelist",
    "limitallowlist",
    "sslpolicy",
    "sslnegotiationpolicy",
    "retrypolicy",
    "referrerpolicy",
    "contentsecuritypolicy",
];

/// Returns true if this annotation tells another ingress controller, such as ingress-nginx, to restrict access to the
/// Ingress.
pub fn is_access_control(name: &str, value: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let value = value.trim().to_ascii_lowercase();
    // Traefik 1.x annotation names have no slash, so use the whole name as both prefix and key.
    let (prefix, key) = name.split_once('/').unwrap_or((&name, &name));
    if !CONTROLLERS
        .iter()
        .any(|controller| prefix.contains(controller))
    {
        return false;
    }

    let compact: String = key.chars().filter(char::is_ascii_alphanumeric).collect();
    let items = || {
        value
            .split([',', ' ', '\n'])
            .filter(|item| !item.is_empty())
    };
    // Pomerium denies by default, so any of its annotations may be part of the access policy.
    let is_opaque = prefix.contains("pomerium") || prefix.contains("ambassador") && key == "config";
    match compact.as_str() {
        _ if matches!(value.as_str(), "" | "false" | "off" | "none") => false,
        _ if is_opaque => true,
        "scheme" => value == "internal",
        // An annotation that lists Traefik entry points restricts access to the Ingress, unless the list includes an
        // HTTP or HTTPS entry point, which is public by convention.
        "routerentrypoints" => {
            !items().any(|entrypoint| ["web", "websecure", "http", "https"].contains(&entrypoint))
        }
        _ if UNRELATED.iter().any(|word| compact.contains(word)) => false,
        // An allow list that contains `0.0.0.0/0` admits every client, so it is not a restriction. cert-manager's
        // HTTP-01 solver sets such a list.
        _ if is_allow_list(&compact) && items().any(|item| item == "0.0.0.0/0") => false,
        _ => {
            key.split(['-', '.', '_']).any(|word| WORDS.contains(&word))
                || FRAGMENTS.iter().any(|fragment| compact.contains(fragment))
        }
    }
}

fn is_allow_list(compact: &str) -> bool {
    let words = ["allowlist", "whitelist", "inboundcidrs"];
    words.iter().any(|word| compact.contains(word))
}
