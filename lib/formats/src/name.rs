//! Validation of names, labels, ports and IP addresses, with the error messages of Kubernetes.
//!
//! Each function returns all validation errors. An empty result means that the string is valid.

use std::sync::OnceLock;

use regex::Regex;

pub const LABEL_FORMAT: &str = "[a-z0-9]([-a-z0-9]*[a-z0-9])?";
pub const LABEL_MAX_BYTES: usize = 63;
pub const SUBDOMAIN_MAX_BYTES: usize = 253;
const SUBDOMAIN_FORMAT: &str = r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*";
const LABEL_1035_FORMAT: &str = "[a-z]([-a-z0-9]*[a-z0-9])?";
const QUALIFIED_FORMAT: &str = "([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]";
const LABEL_VALUE_FORMAT: &str = "(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?";
const CONFIG_KEY_FORMAT: &str = "[-._a-zA-Z0-9]+";
const PERCENT_FORMAT: &str = "[0-9]+%";

/// Matches a string against a regular expression that is anchored at both ends and compiled once.
macro_rules! matches_format {
    ($format:expr, $text:expr) => {{
        static PATTERN: OnceLock<Option<Regex>> = OnceLock::new();
        let pattern = PATTERN.get_or_init(|| Regex::new(&format!("^(?:{})$", $format)).ok());
        // Reject a trailing newline explicitly, instead of relying on the pattern's `$` anchor to exclude it.
        pattern
            .as_ref()
            .is_some_and(|pattern| pattern.is_match($text))
            && !$text.ends_with('\n')
    }};
}

fn explain(message: &str, format: &str, examples: &[&str]) -> String {
    if examples.is_empty() {
        return format!("{message} (regex used for validation is '{format}')");
    }
    let quoted: Vec<String> = examples
        .iter()
        .map(|example| format!("'{example}', "))
        .collect();
    format!(
        "{message} (e.g. {}regex used for validation is '{format}')",
        quoted.join(" or ")
    )
}

fn too_long(limit_bytes: usize) -> String {
    format!("must be no more than {limit_bytes} bytes")
}

/// Validates an RFC 1123 label, as used for namespace, container and volume names.
pub fn label(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > LABEL_MAX_BYTES {
        errors.push(format!("must be no more than {LABEL_MAX_BYTES} characters"));
    }
    if text.contains('.') && matches_format!(SUBDOMAIN_FORMAT, text) {
        errors.push("must not contain dots".to_owned());
    } else if !matches_format!(LABEL_FORMAT, text) {
        let message = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', \
                       and must start and end with an alphanumeric character";
        errors.push(explain(message, LABEL_FORMAT, &["my-name", "123-abc"]));
    }
    errors
}

/// Validates an RFC 1123 subdomain, as used for most object names.
pub fn subdomain(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > SUBDOMAIN_MAX_BYTES {
        errors.push(too_long(SUBDOMAIN_MAX_BYTES));
    }
    if !matches_format!(SUBDOMAIN_FORMAT, text) {
        let message = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', \
                       and must start and end with an alphanumeric character";
        errors.push(explain(message, SUBDOMAIN_FORMAT, &["example.com"]));
    }
    errors
}

/// Validates a wildcard subdomain such as `*.example.com`, as used for Ingress hosts.
pub fn wildcard(text: &str) -> Vec<String> {
    let rest = text.strip_prefix("*.");
    if rest.is_some_and(|rest| subdomain(rest).is_empty()) && text.len() <= SUBDOMAIN_MAX_BYTES {
        return Vec::new();
    }
    let message = "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which must \
                   consist of lower case alphanumeric characters, '-' or '.' and end with an alphanumeric character";
    let format = format!(r"\*\.{SUBDOMAIN_FORMAT}");
    vec![explain(message, &format, &["*.example.com"])]
}

/// Validates an RFC 1035 label, as used for Service names.
pub fn label_1035(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > LABEL_MAX_BYTES {
        errors.push(too_long(LABEL_MAX_BYTES));
    }
    if !matches_format!(LABEL_1035_FORMAT, text) {
        let message = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', \
                       start with an alphabetic character, and end with an alphanumeric character";
        errors.push(explain(message, LABEL_1035_FORMAT, &["my-name", "abc-123"]));
    }
    errors
}

/// Validates a name that must be a single URL path segment, as used for RBAC objects.
pub fn path_segment(text: &str) -> Vec<String> {
    if text == "." || text == ".." {
        return vec![format!("may not be '{text}'")];
    }
    ["/", "%"]
        .into_iter()
        .filter(|part| text.contains(part))
        .map(|part| format!("may not contain '{part}'"))
        .collect()
}

/// Validates a finalizer name, which needs a domain prefix unless it is a standard Kubernetes finalizer.
pub fn finalizer(text: &str) -> Vec<String> {
    let mut errors = qualified(text);
    let standard = matches!(text, "orphan" | "foregroundDeletion" | "kubernetes");
    if errors.is_empty() && !text.contains('/') && !standard {
        errors.push("name is neither a standard finalizer name nor is it fully qualified".into());
    }
    errors
}

/// Validates a qualified name, as used for label, annotation, selector and taint keys.
pub fn qualified(text: &str) -> Vec<String> {
    let message = "must consist of alphanumeric characters, '-', '_' or '.', \
                   and must start and end with an alphanumeric character";
    let examples = ["MyName", "my.name", "123-abc"];
    let mut errors = Vec::new();
    let parts: Vec<&str> = text.split('/').collect();
    let name = match parts.as_slice() {
        [name] => *name,
        [prefix, name] => {
            if prefix.is_empty() {
                errors.push("prefix part must be non-empty".to_owned());
            } else {
                errors.extend(
                    subdomain(prefix)
                        .into_iter()
                        .map(|error| format!("prefix part {error}")),
                );
            }
            *name
        }
        _ => {
            let explained = explain(
                &format!("a qualified name {message}"),
                QUALIFIED_FORMAT,
                &examples,
            );
            return vec![format!(
                "{explained} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
    };
    if name.is_empty() {
        errors.push("name part must be non-empty".to_owned());
    } else if name.len() > LABEL_MAX_BYTES {
        errors.push(format!("name part {}", too_long(LABEL_MAX_BYTES)));
    }

    if !matches_format!(QUALIFIED_FORMAT, name) {
        errors.push(explain(
            &format!("name part {message}"),
            QUALIFIED_FORMAT,
            &examples,
        ));
    }
    errors
}

pub fn label_value(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > LABEL_MAX_BYTES {
        errors.push(too_long(LABEL_MAX_BYTES));
    }
    if !matches_format!(LABEL_VALUE_FORMAT, text) {
        let message = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', \
                       and must start and end with an alphanumeric character";
        errors.push(explain(
            message,
            LABEL_VALUE_FORMAT,
            &["MyValue", "my_value", "12345"],
        ));
    }
    errors
}

/// Validates a ConfigMap or Secret key.
pub fn config_key(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > SUBDOMAIN_MAX_BYTES {
        errors.push(too_long(SUBDOMAIN_MAX_BYTES));
    }
    if !matches_format!(CONFIG_KEY_FORMAT, text) {
        let message = "a valid config key must consist of alphanumeric characters, '-', '_' or '.'";
        errors.push(explain(
            message,
            CONFIG_KEY_FORMAT,
            &["key.name", "KEY_NAME", "key-name"],
        ));
    }
    if text == "." || text == ".." {
        errors.push(format!("must not be '{text}'"));
    } else if text.starts_with("..") {
        errors.push("must not start with '..'".to_owned());
    }
    errors
}

pub fn environment_name(text: &str) -> Vec<String> {
    if !text.is_empty()
        && text
            .bytes()
            .all(|byte| (b' '..=b'~').contains(&byte) && byte != b'=')
    {
        return Vec::new();
    }
    vec!["a valid environment variable name must consist only of printable ASCII characters other than '='".to_owned()]
}

/// Validates a port name, which must be an IANA service name.
pub fn port_name(text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if text.len() > 15 {
        errors.push("must be no more than 15 bytes".to_owned());
    }
    if !text
        .bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
    {
        errors.push(
            "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)".to_owned(),
        );
    }
    if !text.bytes().any(|byte| byte.is_ascii_lowercase()) {
        errors.push("must contain at least one letter (a-z)".to_owned());
    }
    if text.contains("--") {
        errors.push("must not contain consecutive hyphens".to_owned());
    }
    if text.starts_with('-') || text.ends_with('-') {
        errors.push("must not begin or end with a hyphen".to_owned());
    }
    errors
}

pub fn port_number(number: i64) -> Vec<String> {
    if (1..=65_535).contains(&number) {
        Vec::new()
    } else {
        vec!["must be between 1 and 65535, inclusive".to_owned()]
    }
}

pub fn address(text: &str) -> Vec<String> {
    match text.parse::<std::net::IpAddr>() {
        Ok(_) => Vec::new(),
        Err(_) => vec!["must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned()],
    }
}

/// Validates a percentage such as `25%`, as used in rolling update settings.
pub fn percent(text: &str) -> Vec<String> {
    if matches_format!(PERCENT_FORMAT, text) {
        return Vec::new();
    }
    let message = "a valid percent string must be a numeric string followed by an ending '%'";
    vec![explain(message, PERCENT_FORMAT, &["1%", "93%"])]
}

/// Validates a sysctl name, whose segments are separated by dots or slashes as in sysctl(8). A valid name cannot refer
/// to a path outside `/proc/sys`.
pub fn sysctl(text: &str) -> Vec<String> {
    const MAX_BYTES: usize = 253;
    let is_segment = |segment: &str| {
        let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        let is_allowed = |byte: u8| is_alphanumeric(byte) || byte == b'-' || byte == b'_';
        let ends = [segment.bytes().next(), segment.bytes().last()];
        ends.iter().all(|end| end.is_some_and(is_alphanumeric)) && segment.bytes().all(is_allowed)
    };
    if text.len() <= MAX_BYTES && text.split(['.', '/']).all(is_segment) {
        return Vec::new();
    }
    vec![format!(
        "must have at most {MAX_BYTES} characters and match regex \
         ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$"
    )]
}

pub fn http_header(text: &str) -> Vec<String> {
    if !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    {
        return Vec::new();
    }
    let message = "a valid HTTP header must consist of alphanumeric characters or '-'";
    vec![explain(message, "[-A-Za-z0-9]+", &["X-Header-Name"])]
}

/// Validates a domain-prefixed path such as `acme.io/foo`, as used for controller names.
pub fn domain_path(text: &str) -> Vec<String> {
    match text.split_once('/') {
        Some((domain, path)) if subdomain(domain).is_empty() && !path.is_empty() => Vec::new(),
        _ => vec!["must be a domain-prefixed path (such as \"acme.io/foo\")".to_owned()],
    }
}

/// Validates a DNS search domain. Underscores and a trailing dot are allowed.
pub fn search_domain(text: &str) -> Vec<String> {
    match text {
        "." => Vec::new(),
        _ => subdomain(&text.strip_suffix('.').unwrap_or(text).replace('_', "x")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sysctl_names_cannot_escape_proc_sys() {
        for name in ["net.ipv4.tcp_rmem", "net/ipv4/conf/eno2.100/rp_filter", "a"] {
            assert!(sysctl(name).is_empty(), "{name}");
        }
        let long = "a".repeat(254);
        for name in [
            "",
            "/etc/passwd",
            "..",
            "a..b",
            "a/../../b",
            "A.b",
            "a.b ",
            "-a",
            &long,
        ] {
            assert_eq!(sysctl(name).len(), 1, "{name}");
        }
    }

    #[test]
    fn messages_carry_examples_and_format() {
        assert_eq!(
            label("A"),
            [
                "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and \
              end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is \
              '[a-z0-9]([-a-z0-9]*[a-z0-9])?')"
            ]
        );
        assert_eq!(
            label(&"a".repeat(64)),
            ["must be no more than 63 characters"]
        );
        assert_eq!(label("a.b"), ["must not contain dots"]);
    }

    #[test]
    fn length_limits_and_edge_cases() {
        assert!(subdomain("a.b-c.1").is_empty());
        for bad in ["", ".", "a..b", "-a", "a-", "A", "a_b", "a\n", "ä"] {
            assert!(!subdomain(bad).is_empty(), "{bad:?}");
        }
        assert!(label_1035("a1").is_empty());
        assert!(!label_1035("1a").is_empty());
        for good in ["a", "example.com/a_b", "A.b"] {
            assert!(qualified(good).is_empty(), "{good}");
        }
        for bad in ["", "/a", "a/", "a/b/c", "Ex/a", "_a", "a b"] {
            assert!(!qualified(bad).is_empty(), "{bad:?}");
        }
        assert!(label_value("").is_empty());
        assert!(!label_value("-").is_empty());
        assert!(!label_value(&"a".repeat(64)).is_empty());
        assert!(environment_name("MY.VAR-x").is_empty());
        assert!(!environment_name("a=b").is_empty());
        assert!(port_name("http-2").is_empty());
        for bad in ["", "80", "a--b", "-a", "a-", "Http", "abcdefghijklmnop"] {
            assert!(!port_name(bad).is_empty(), "{bad:?}");
        }
        assert!(percent("25%").is_empty());
        assert!(!percent("25").is_empty());
        assert!(!config_key("..x").is_empty());
        assert!(config_key(".dockerconfigjson").is_empty());
    }
}
