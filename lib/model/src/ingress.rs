//! Support for ingress-nginx annotations, which many Helm charts set regardless of the ingress controller in use. The
//! supported annotations have the same meaning as in ingress-nginx.

mod access_control;
pub mod classes;

use regex::{Regex, RegexBuilder};

pub use access_control::is_access_control;

/// The controller name of IngressClasses that the built-in gateway serves.
pub const CONTROLLER: &str = "trireme.dev/ingress";

/// Returns true if the built-in gateway serves the classes of a controller: its own, or Istio's, which it replaces.
pub fn is_built_in(controller: &str) -> bool {
    controller == CONTROLLER || controller == "istio.io/ingress-controller"
}

const PREFIX: &str = "nginx.ingress.kubernetes.io/";
const REWRITE_TARGET: &str = "nginx.ingress.kubernetes.io/rewrite-target";
const USE_REGEX: &str = "nginx.ingress.kubernetes.io/use-regex";
const SSL_REDIRECT: &str = "nginx.ingress.kubernetes.io/ssl-redirect";
const FORCE_SSL_REDIRECT: &str = "nginx.ingress.kubernetes.io/force-ssl-redirect";
const SUPPORTED: [&str; 4] = [REWRITE_TARGET, USE_REGEX, SSL_REDIRECT, FORCE_SSL_REDIRECT];

/// Maximum compiled size of a regex in an Ingress path. It is half of the gateway proxies' own limit, so that a proxy
/// never rejects a regex that was accepted here. One rejected regex would make the proxy reject its whole route
/// configuration, with the routes of all Ingresses.
const MAX_REGEX_BYTES: usize = 128 * 1024;

/// Returns the message that explains why the built-in gateway does not serve an Ingress with these access-control
/// annotations.
pub fn access_control_message(annotations: &[&str]) -> String {
    format!(
        "the built-in gateway does not serve this Ingress and responds 403 on its paths, because the gateway does \
         not implement the access control in {}. Enforce access control with an AuthorizationPolicy and remove the \
         annotations, or use an ingress controller that supports them",
        annotations.join(", ")
    )
}

/// The supported ingress-nginx annotations of one Ingress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Annotations<'a> {
    rewrite_target: &'a str,
    use_regex: bool,
    ssl_redirect: bool,
    force_ssl_redirect: bool,
}

/// How the gateway matches and rewrites one path of an Ingress rule, according to the Ingress's ingress-nginx
/// annotations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Location {
    /// If the path is a regular expression, the regex that must match the whole request path.
    pub expression: Option<String>,
    pub rewrite: Option<Rewrite>,
}

/// A path rewrite in RE2 syntax.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rewrite {
    /// Regular expression that matches the whole request path, which `substitution` then replaces.
    pub pattern: String,
    /// The replacement, in which `\1` is the pattern's first capture group.
    pub substitution: String,
}

impl<'a> Annotations<'a> {
    /// Reads the supported annotations. `annotation` looks up a value by name.
    pub fn read(annotation: impl Fn(&str) -> Option<&'a str>) -> Annotations<'a> {
        let is_set = |name| annotation(name) == Some("true");
        Annotations {
            rewrite_target: annotation(REWRITE_TARGET).unwrap_or_default(),
            use_regex: is_set(USE_REGEX),
            ssl_redirect: is_set(SSL_REDIRECT),
            force_ssl_redirect: is_set(FORCE_SSL_REDIRECT),
        }
    }

    /// Returns true for an ingress-nginx annotation that is not supported and has no effect.
    pub fn is_unsupported(name: &str) -> bool {
        name.starts_with(PREFIX) && !SUPPORTED.contains(&name)
    }

    /// Returns true if plaintext requests are redirected to HTTPS.
    pub fn redirects(&self, has_certificate: bool) -> bool {
        self.force_ssl_redirect || (self.ssl_redirect && has_certificate)
    }

    /// Returns how the gateway matches and rewrites the Ingress path `path`. If the annotations make the path a regex,
    /// it matches a prefix of the request path, ignoring case. An invalid regex is an error. With `is_exact`, the path
    /// is never treated as a regex.
    pub fn location(&self, path: &str, is_exact: bool) -> Result<Location, InvalidPath> {
        let is_expression = !is_exact && (self.use_regex || self.rewrite_target.contains('$'));
        let (expression, groups) = match is_expression {
            true => {
                // The path is embedded in the group `(?i:...)` below. Compile the path on its own first, to reject a
                // path with an unbalanced `)` that would close that group.
                compile_regex(path)?;
                let full_match = format!("(?i:{path}).*");
                let groups = compile_regex(&full_match)?.captures_len() - 1;
                (Some(full_match), groups)
            }
            false => (None, 0),
        };
        let is_rewritten = !self.rewrite_target.is_empty() && self.rewrite_target != path;
        Ok(Location {
            rewrite: is_rewritten.then(|| Rewrite {
                pattern: format!("^{}", expression.as_deref().unwrap_or("/.*")),
                substitution: substitution(self.rewrite_target, groups),
            }),
            expression,
        })
    }
}

/// An Ingress path is not a valid regular expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidPath(String);

fn compile_regex(expression: &str) -> Result<Regex, InvalidPath> {
    let built = RegexBuilder::new(expression)
        .size_limit(MAX_REGEX_BYTES)
        .build();
    built.map_err(|error| {
        let text = error.to_string();
        // Keep only the last line of the error. The earlier lines only show the position of the error in the pattern.
        let last = text.lines().last().unwrap_or_default();
        InvalidPath(last.trim_start_matches("error: ").to_owned())
    })
}

/// Converts the capture group references in a `rewrite-target` annotation from nginx syntax (`$1`) to RE2 syntax
/// (`\1`). A reference to a group number above `groups` is dropped.
fn substitution(target: &str, groups: usize) -> String {
    let mut out = String::with_capacity(target.len());
    let mut chars = target.chars().peekable();
    while let Some(character) = chars.next() {
        let group = match character {
            '$' => chars.peek().and_then(|next| next.to_digit(10)),
            _ => None,
        };
        match (character, group) {
            (_, Some(group)) => {
                chars.next();
                if group as usize <= groups {
                    out.push_str(&format!("\\{group}"));
                }
            }
            ('\\', None) => out.push_str("\\\\"),
            (other, None) => out.push(other),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_annotations(annotations: &[(&'static str, &'static str)]) -> Annotations<'static> {
        Annotations::read(|name| {
            let mut all = annotations.iter();
            all.find(|(key, _)| name.strip_prefix(PREFIX) == Some(*key))
                .map(|(_, value)| *value)
        })
    }

    /// Returns the rewritten request path, or `None` if the rule does not match.
    fn rewritten(target: &'static str, path: &str, request: &str) -> Option<String> {
        let location = parse_annotations(&[("rewrite-target", target)]).location(path, false);
        let location = location.expect("a valid regex");
        if let Some(expression) = &location.expression {
            let full_match = Regex::new(&format!("^(?:{expression})$")).expect("a valid regex");
            full_match.is_match(request).then_some(())?;
        }
        let Some(rewrite) = location.rewrite else {
            return Some(request.to_owned());
        };
        let pattern = Regex::new(&rewrite.pattern).expect("a valid regex");
        let with = Regex::new(r"\\(\d)").expect("a valid regex");
        let with = with.replace_all(&rewrite.substitution, "$${$1}");
        Some(pattern.replace_all(request, with.as_ref()).into_owned())
    }

    #[test]
    fn rewrite_target_replaces_the_whole_path() {
        for (target, path, request, expected) in [
            ("/", "/api", "/api/v1/posts", Some("/")),
            ("/", "/", "/posts", Some("/posts")),
            ("/$2", "/api(/|$)(.*)", "/api/v1/posts", Some("/v1/posts")),
            ("/$2", "/api(/|$)(.*)", "/api", Some("/")),
            ("/$2", "/api(/|$)(.*)", "/API/x", Some("/x")),
            ("/$2", "/api(/|$)(.*)", "/apis", None),
            ("/v2/$1", "/v1/(\\d+)", "/v1/42/more", Some("/v2/42")),
            ("/a$3", "/(x)", "/x", Some("/a")),
        ] {
            let actual = rewritten(target, path, request);
            assert_eq!(actual.as_deref(), expected, "{target} {path} {request}");
        }
    }

    #[test]
    fn path_must_be_a_valid_regex_on_its_own() {
        let annotations = parse_annotations(&[("use-regex", "true")]);
        for invalid in ["/a(", "/a)|(/b", "/(?x)a #", "/a{9999}{9999}"] {
            assert!(annotations.location(invalid, false).is_err(), "{invalid}");
        }
        assert_eq!(annotations.location("/a(", true), Ok(Location::default()));
    }

    #[test]
    fn ssl_redirect_requires_certificate_unless_forced() {
        let plain = parse_annotations(&[("ssl-redirect", "true")]);
        let forced = parse_annotations(&[("force-ssl-redirect", "true")]);
        let redirects = |annotations: Annotations<'_>| {
            [annotations.redirects(false), annotations.redirects(true)]
        };
        assert_eq!(redirects(parse_annotations(&[])), [false, false]);
        assert_eq!(redirects(plain), [false, true]);
        assert_eq!(redirects(forced), [true, true]);
        assert!(Annotations::is_unsupported(
            "nginx.ingress.kubernetes.io/proxy-body-size"
        ));
        assert!(!Annotations::is_unsupported(USE_REGEX));
    }
}
