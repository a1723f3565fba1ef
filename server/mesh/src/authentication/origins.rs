//! Istio 1.4's authentication Policy: converts the trigger rules of its JWT origins to path matchers.

use trireme_model::istio::v1alpha1_security::{Origin, PathMatch, TriggerRule};

use crate::proto::route::HeaderMatcher;
use crate::proto::{escape_regex, path_header};

/// Determines which of a Policy's `origins` (JWT issuers) apply to which requests, based on their trigger rules. Each
/// returned pair holds request matchers and the indexes of the origins that they trigger. The first pair that matches a
/// request lists all origins that apply to that request.
pub fn triggers(origins: &[Origin]) -> Vec<(Vec<HeaderMatcher>, Vec<usize>)> {
    let mut all: Vec<(Vec<HeaderMatcher>, Vec<usize>)> = vec![Default::default()];
    for (index, origin) in origins.iter().enumerate() {
        let rules = &origin.jwt.trigger_rules;
        for (headers, triggered) in std::mem::take(&mut all) {
            let with = [triggered.clone(), vec![index]].concat();
            all.extend(
                rules
                    .iter()
                    .map(|rule| ([headers.clone(), paths(rule)].concat(), with.clone())),
            );
            all.push((headers, if rules.is_empty() { with } else { triggered }));
        }
    }
    all
}

fn paths(rule: &TriggerRule) -> Vec<HeaderMatcher> {
    let excluded = rule
        .excluded_paths
        .iter()
        .map(|path| path_header(&pattern(path), false));
    let included: Vec<String> = rule.included_paths.iter().map(pattern).collect();
    let included = (!included.is_empty()).then(|| path_header(&included.join("|"), true));
    excluded.chain(included).collect()
}

fn pattern(paths: &PathMatch) -> String {
    match paths {
        PathMatch {
            exact: Some(path), ..
        } => escape_regex(path),
        PathMatch {
            prefix: Some(start),
            ..
        } => format!("{}[^?]*", escape_regex(start)),
        PathMatch {
            suffix: Some(end), ..
        } => format!("[^?]*{}", escape_regex(end)),
        PathMatch { regex, .. } => exclude_query(regex.as_deref().unwrap_or_default()),
    }
}

/// Rewrites a path regex so that its wildcards cannot match the query string. For example, `/admin?.png` must not match
/// a pattern for `.png` files.
fn exclude_query(regex: &str) -> String {
    let mut rewritten = String::new();
    let mut in_class = false;
    let mut chars = regex.chars().peekable();
    while let Some(ch) = chars.next() {
        match (ch, in_class) {
            ('\\', _) => match chars.next() {
                Some(class @ ('S' | 'D' | 'W')) if !in_class => {
                    rewritten += &format!(r"[^?\{}]", class.to_ascii_lowercase())
                }
                next => rewritten.extend([ch].into_iter().chain(next)),
            },
            ('.', false) => rewritten += "[^?]",
            ('$', false) => rewritten += r"(?:\?.*)?$",
            ('[', false) => {
                in_class = true;
                // Add `?` to a negated character class. Write it as the range `?-?`, so that a leading dash in the
                // original class remains a literal.
                rewritten += chars.next_if_eq(&'^').map_or("[", |_| "[^?-?");
            }
            _ => {
                in_class &= ch != ']';
                rewritten.push(ch);
            }
        }
    }
    format!("(?:{rewritten})")
}
