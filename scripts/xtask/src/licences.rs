//! `cargo xtask licences`: checks licences, banned crates and crate sources against `deny.toml`.
//!
//! `deny.toml` is in cargo-deny's format. cargo-deny itself checks more (licence texts, advisories), but takes four
//! minutes of CPU time to install. This simpler check trusts each crate's declared licence.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// The rules in `deny.toml`.
struct Rules {
    allowed: Vec<String>,
    /// Pairs of a crate and a licence that is only allowed for that crate.
    exceptions: Vec<(String, String)>,
    /// The licences of crates that declare none, by crate.
    clarified: BTreeMap<String, String>,
    banned: Vec<String>,
}

pub fn check(root: &Path, findings: &mut Vec<String>) -> Result<()> {
    let rules = Rules::of(&std::fs::read_to_string(root.join("deny.toml"))?)?;
    let packages = packages()?;
    for (package, licence) in &packages {
        let name = package.split(' ').next().unwrap_or_default();
        let licence = rules.clarified.get(name).unwrap_or(licence);
        let mut allowed = rules.allowed.clone();
        let crate_exceptions = rules.exceptions.iter().filter(|(of, _)| of == name);
        allowed.extend(crate_exceptions.map(|(_, licence)| licence.clone()));
        if !is_allowed(licence, &allowed) {
            findings.push(format!(
                "{package} is under {licence:?}, which deny.toml does not allow"
            ));
        }
    }

    let lock = std::fs::read_to_string(root.join("Cargo.lock"))?;
    for banned in &rules.banned {
        if lock.contains(&format!("name = \"{banned}\"\n")) {
            findings.push(format!(
                "{banned} is banned by deny.toml; `cargo tree -i {banned}` shows what depends on it"
            ));
        }
    }

    for source in lock
        .lines()
        .filter_map(|line| line.strip_prefix("source = "))
    {
        if source != "\"registry+https://github.com/rust-lang/crates.io-index\"" {
            findings.push(format!(
                "Cargo.lock has a crate from {source}, which is not crates.io"
            ));
        }
    }
    println!("licences: checked {} crates", packages.len());
    Ok(())
}

/// Returns all third-party crates in the build, with their licences.
fn packages() -> Result<Vec<(String, String)>> {
    let cargo =
        std::env::var_os("CARGO").context("CARGO is not set; run this with `cargo xtask`")?;
    let output = Command::new(cargo)
        .args(["tree", "--locked", "--workspace", "--prefix", "none"])
        .args(["-e", "normal,build,dev", "-f", "{p}\t{l}\t"])
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cargo tree failed: {stderr}");
    let text = String::from_utf8(output.stdout)?;
    let columns = text
        .lines()
        .map(|line| line.split('\t').collect::<Vec<_>>());
    let mut found: Vec<(String, String)> = columns
        // Workspace crates have a path in parentheses after their version.
        .filter(|columns| columns.len() == 3 && !columns[0].contains('('))
        .map(|columns| (columns[0].to_owned(), columns[1].to_owned()))
        .collect();
    found.sort();
    found.dedup();
    Ok(found)
}

/// Returns true if the allowed licences satisfy an SPDX expression.
fn is_allowed(expression: &str, allowed: &[String]) -> bool {
    let expression = expression.trim();
    // Split at top-level operators, lowest precedence first. A slash is the legacy spelling of OR.
    for (operator, any) in [(" OR ", true), ("/", true), (" AND ", false)] {
        let sides = split(expression, operator);
        if sides.len() > 1 {
            let mut sides = sides.into_iter();
            return match any {
                true => sides.any(|side| is_allowed(side, allowed)),
                false => sides.all(|side| is_allowed(side, allowed)),
            };
        }
    }
    match expression
        .strip_prefix('(')
        .and_then(|rest| rest.strip_suffix(')'))
    {
        Some(inner) => is_allowed(inner, allowed),
        None => allowed.iter().any(|licence| licence == expression),
    }
}

fn split<'a>(expression: &'a str, operator: &str) -> Vec<&'a str> {
    let mut parts = Vec::new();
    let mut start = 0;
    for (at, _) in expression.match_indices(operator) {
        let before = &expression[..at];
        if before.matches('(').count() == before.matches(')').count() {
            parts.push(&expression[start..at]);
            start = at + operator.len();
        }
    }
    parts.push(&expression[start..]);
    parts
}

impl Rules {
    fn of(text: &str) -> Result<Rules> {
        let text: String = text
            .lines()
            .map(|line| line.split('#').next().unwrap_or_default())
            .collect();
        let list = |text: &str, name: &str| -> Result<Vec<String>> {
            let (_, rest) = text
                .split_once(name)
                .with_context(|| format!("deny.toml: {name} is missing"))?;
            let inner = rest.split(']').next().unwrap_or_default();
            Ok(inner
                .split('"')
                .skip(1)
                .step_by(2)
                .map(str::to_owned)
                .collect())
        };

        let mut exceptions = Vec::new();
        for exception in text.split("[[licenses.exceptions]]").skip(1) {
            let name = exception
                .split('"')
                .nth(1)
                .context("deny.toml: an exception names no crate")?;
            let licences = list(exception, "allow = [")?.into_iter();
            exceptions.extend(licences.map(|licence| (name.to_owned(), licence)));
        }

        let mut clarified = BTreeMap::new();
        for clarification in text.split("[[licenses.clarify]]").skip(1) {
            let mut quoted = clarification.split('"').skip(1).step_by(2);
            let (name, licence) = quoted
                .next()
                .zip(quoted.next())
                .context("deny.toml: a clarification needs a name and an expression")?;
            clarified.insert(name.to_owned(), licence.to_owned());
        }

        Ok(Rules {
            allowed: list(&text, "allow = [")?,
            exceptions,
            clarified,
            banned: list(&text, "deny = [")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evaluates_spdx_expressions() {
        let allowed = ["MIT".to_owned(), "ISC".to_owned()];
        for (expression, expected) in [
            ("MIT", true),
            ("GPL-3.0", false),
            ("GPL-3.0 OR MIT", true),
            ("GPL-3.0/MIT", true),
            ("MIT AND ISC", true),
            ("MIT AND GPL-3.0", false),
            ("(GPL-3.0 OR MIT) AND ISC", true),
            ("(GPL-3.0 OR MIT) AND GPL-2.0", false),
            ("GPL-3.0 AND MIT OR ISC", true),
            ("MIT WITH some-exception", false),
            ("", false),
        ] {
            assert_eq!(is_allowed(expression, &allowed), expected, "{expression}");
        }
    }

    #[test]
    fn parses_deny_toml() {
        let rules = Rules::of(include_str!("../../../deny.toml")).unwrap();
        assert!(rules.allowed.contains(&"MIT".to_owned()));
        assert!(
            rules
                .exceptions
                .contains(&("pathrs".to_owned(), "MPL-2.0".to_owned()))
        );
        assert!(rules.banned.contains(&"openssl-sys".to_owned()));
    }
}
