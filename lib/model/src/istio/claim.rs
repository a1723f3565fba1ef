//! Parses references to JWT claims in routes and authorization policies.

/// Returns the claim path of a condition key such as `request.auth.claims[a][b]`.
pub fn claim_of_condition(key: &str) -> Option<Vec<&str>> {
    parse_bracketed(key.strip_prefix("request.auth.claims")?)
}

/// Returns the claim path of a header match name: `@request.auth.claims.a.b` or `@request.auth.claims[a][b]`.
pub fn claim_of_header(name: &str) -> Option<Vec<&str>> {
    const START: &str = "@request.auth.claims";
    let (start, rest) = name.split_at_checked(START.len())?;
    if !start.eq_ignore_ascii_case(START) {
        return None;
    }
    match rest.strip_prefix('.') {
        Some(dotted) => check_names(dotted.split('.').collect()),
        None => parse_bracketed(rest),
    }
}

fn parse_bracketed(text: &str) -> Option<Vec<&str>> {
    check_names(
        text.strip_prefix('[')?
            .strip_suffix(']')?
            .split("][")
            .collect(),
    )
}

fn check_names(names: Vec<&str>) -> Option<Vec<&str>> {
    let is_name = |name: &&str| !name.is_empty() && !name.contains(['[', ']']);
    names.iter().all(is_name).then_some(names)
}
