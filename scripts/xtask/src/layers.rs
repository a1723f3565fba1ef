//! Checks the layering inside a crate: each top-level module may refer only to the modules in lower layers.
//!
//! The check follows `mod` declarations from `src/lib.rs` and resolves every path that starts with `crate`, `super` or
//! `self`. A name that the crate root re-exports belongs to the layer that defines it. Any other item of the crate root
//! is above all layers. Comments, literals and items under `#[cfg(test)]` are ignored.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;

/// Crate directories and their top-level modules, lowest layer first.
const LAYERS: &[(&str, &[&str])] = &[
    (
        "server/api",
        &[
            "config",
            "metrics",
            "request",
            "storage",
            "egress",
            "auth",
            "filters",
            "conversion",
            "aggregation",
            "admission",
            "registry",
            "controllers",
            "endpoints",
            "server",
        ],
    ),
    (
        "node/agent",
        &[
            "error",
            "config",
            "host",
            "http_response",
            "plugin_client",
            "context",
            "network",
            "images",
            "mesh",
            "devices",
            "volumes",
            "plugin_watcher",
            "security",
            "pod",
            "chaos",
            "node",
            "kubelet_api",
            "agent",
            "portable",
        ],
    ),
];

const CFG_TEST: [&str; 7] = ["#", "[", "cfg", "(", "test", ")", "]"];

/// File contents by their path relative to `src`.
type Sources = BTreeMap<String, String>;

pub fn check(root: &Path, findings: &mut Vec<String>) -> Result<()> {
    for (directory, layers) in LAYERS {
        let src = root.join(directory).join("src");
        let mut sources = Sources::new();
        for file in crate::sources(&src)? {
            sources.insert(
                crate::relative(&src, &file),
                std::fs::read_to_string(&file)?,
            );
        }
        let found = violations(&sources, layers).into_iter();
        findings.extend(found.map(|finding| format!("{directory}/src/{finding}")));
    }
    Ok(())
}

/// Returns one message for each violation, starting with the path of the file.
fn violations(sources: &Sources, layers: &[&str]) -> Vec<String> {
    let mut findings = Vec::new();
    let root = scan(sources.get("lib.rs").map_or("", String::as_str), &[]);
    let declared = |name: &str| root.modules.iter().any(|module| module.path == [name]);
    let rank = |name: &str| layers.iter().position(|layer| *layer == name);
    for layer in layers.iter().filter(|layer| !declared(layer)) {
        findings.push(format!("lib.rs: layer {layer} is not a module"));
    }
    for module in &root.modules {
        if let [name] = module.path[..]
            && rank(name).is_none()
        {
            findings.push(format!(
                "lib.rs: module {name} is in no layer (LAYERS in xtask)"
            ));
        }
    }
    // Find out where each name that `lib.rs` imports or re-exports is defined. Map the name to the first segment of its
    // import path, which is either a top-level module or another crate.
    let imports = root.references.iter().filter(|it| it.module.is_empty());
    let origins: BTreeMap<&str, &str> = imports
        .filter_map(|import| Some((import.name, *import.target.first()?)))
        .collect();

    let mut pending = vec![("lib.rs", root.clone())];
    while let Some((file, scanned)) = pending.pop() {
        for reference in &scanned.references {
            let (Some(layer_name), Some(first)) =
                (reference.module.first(), reference.target.first())
            else {
                continue;
            };
            let target = match origins.get(first) {
                Some(origin) if !declared(first) && !declared(origin) => continue,
                Some(origin) if !declared(first) => origin,
                _ => first,
            };
            let line = reference.line;
            if !declared(target) {
                findings.push(format!(
                    "{file}:{line}: layer {layer_name} refers to {target} in the crate root; move it into a layer"
                ));
            } else if rank(layer_name).is_some() && rank(target) > rank(layer_name) {
                findings.push(format!(
                    "{file}:{line}: layer {layer_name} refers to the higher layer {target}"
                ));
            }
        }
        for module in scanned.modules.iter().filter(|module| !module.inline) {
            let stem = module.path.join("/");
            let candidates = [format!("{stem}.rs"), format!("{stem}/mod.rs")];
            match candidates.iter().find_map(|it| sources.get_key_value(it)) {
                Some((child, text)) => pending.push((child, scan(text, &module.path))),
                None => findings.push(format!("{file}: failed to find {stem}.rs")),
            }
        }
    }
    findings.sort();
    findings.dedup();
    findings
}

#[derive(Clone)]
struct Module<'a> {
    path: Vec<&'a str>,
    inline: bool,
}

#[derive(Clone)]
struct Reference<'a> {
    line: usize,
    /// The module in which the path is written.
    module: Vec<&'a str>,
    /// The path, relative to the crate root.
    target: Vec<&'a str>,
    /// The name that an import of this path binds.
    name: &'a str,
}

#[derive(Clone, Default)]
struct ScanResult<'a> {
    modules: Vec<Module<'a>>,
    references: Vec<Reference<'a>>,
}

/// Collects the module declarations and crate-internal paths of the file that defines `module`.
fn scan<'a>(text: &'a str, module: &[&'a str]) -> ScanResult<'a> {
    let (lines, tokens): (Vec<usize>, Vec<&str>) = tokenize(text).into_iter().unzip();
    let mut scanned = ScanResult::default();
    let mut module = module.to_vec();
    // For each open brace, whether it opened an inline module.
    let mut braces = Vec::new();
    let mut rest = &tokens[..];
    while !rest.is_empty() {
        let line = lines[tokens.len() - rest.len()];
        rest = match rest {
            _ if rest.starts_with(&CFG_TEST) => skip_item(&rest[CFG_TEST.len()..]),
            ["mod", name, end @ (";" | "{"), tail @ ..] => {
                let path = [&module[..], &[*name]].concat();
                let inline = *end == "{";
                if inline {
                    module.push(name);
                    braces.push(true);
                }
                scanned.modules.push(Module { path, inline });
                tail
            }
            ["{", tail @ ..] => {
                braces.push(false);
                tail
            }
            ["}", tail @ ..] => {
                if braces.pop() == Some(true) {
                    module.pop();
                }
                tail
            }
            ["use", ..] | ["crate" | "super" | "self", "::", ..] => {
                let mut paths = Vec::new();
                let tree = rest.strip_prefix(&["use"]).unwrap_or(rest);
                let tail = parse_tree(tree, Vec::new(), &mut paths);
                let references = paths.into_iter().map(|(path, name)| Reference {
                    line,
                    module: module.clone(),
                    target: resolve(&module, &path),
                    name,
                });
                scanned.references.extend(references);
                tail
            }
            _ => &rest[1..],
        };
    }
    scanned
}

/// Converts `path`, as written inside `module`, to a path from the crate root. A path into another crate is treated as
/// a child of `module`, so it is never reported as a layering violation.
fn resolve<'a>(module: &[&'a str], path: &[&'a str]) -> Vec<&'a str> {
    let mut resolved = module.to_vec();
    for segment in path {
        match *segment {
            "crate" => resolved.clear(),
            "super" => resolved.truncate(resolved.len().saturating_sub(1)),
            "self" => {}
            name => resolved.push(name),
        }
    }
    resolved
}

/// Expands a path or `use` tree into its paths and the names they bind. Returns the tokens that follow the path or
/// tree.
fn parse_tree<'t, 'a>(
    mut tokens: &'t [&'a str],
    mut path: Vec<&'a str>,
    paths: &mut Vec<(Vec<&'a str>, &'a str)>,
) -> &'t [&'a str] {
    loop {
        match tokens {
            ["{", tail @ ..] => {
                tokens = tail;
                while let [first, tail @ ..] = tokens {
                    tokens = match *first {
                        "}" => return tail,
                        "," => tail,
                        _ => parse_tree(tokens, path.clone(), paths),
                    };
                }
                return tokens;
            }
            [segment, "::", tail @ ..] => {
                path.push(segment);
                tokens = tail;
            }
            [segment, "as", name, tail @ ..] => {
                path.push(segment);
                paths.push((path, name));
                return tail;
            }
            [segment, tail @ ..] => {
                if *segment != "self" {
                    path.push(segment);
                }
                let name = path.last().copied().unwrap_or_default();
                paths.push((path, name));
                return tail;
            }
            [] => return tokens,
        }
    }
}

/// Returns the tokens after the item, field or statement at the start of `tokens`.
fn skip_item<'t, 'a>(tokens: &'t [&'a str]) -> &'t [&'a str] {
    let mut depth = 0_usize;
    // Decide whether a comma outside brackets ends the code being skipped. It does for a struct field. It does not for
    // a function, type or impl, where it may separate generic parameters, because angle brackets are not tracked here.
    let mut has_generics = false;
    for (index, token) in tokens.iter().enumerate() {
        match (*token, depth) {
            ("fn" | "impl" | "struct" | "enum" | "trait" | "type", 0) => has_generics = true,
            ("{" | "(" | "[", _) => depth += 1,
            ("}" | ")" | "]", 0) => return &tokens[index..],
            ("}", 1) | (";", 0) => return &tokens[index + 1..],
            (",", 0) if !has_generics => return &tokens[index + 1..],
            ("}" | ")" | "]", _) => depth -= 1,
            _ => {}
        }
    }
    &[]
}

/// Splits Rust source into words and punctuation with their line numbers. Drops comments and string and character
/// literals.
fn tokenize(text: &str) -> Vec<(usize, &str)> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut tokens = Vec::new();
    let mut line = 1;
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let ignored = comment_length(rest).or_else(|| literal_length(rest));
        let length = ignored.unwrap_or_else(|| match first {
            ':' if rest.starts_with("::") => 2,
            _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
            _ => first.len_utf8(),
        });
        let (token, tail) = rest.split_at(length);
        if ignored.is_none() && !first.is_whitespace() {
            tokens.push((line, token));
        }
        line += token.matches('\n').count();
        rest = tail;
    }
    tokens
}

/// Returns the length of the comment at the start of `text`, if there is one.
fn comment_length(text: &str) -> Option<usize> {
    if text.starts_with("//") {
        return Some(text.find('\n').unwrap_or(text.len()));
    }
    text.strip_prefix("/*")?;
    let mut depth = 1;
    let mut end = 2;
    while depth > 0 && end < text.len() {
        (depth, end) = match text.as_bytes()[end..] {
            [b'/', b'*', ..] => (depth + 1, end + 2),
            [b'*', b'/', ..] => (depth - 1, end + 2),
            _ => (depth, end + 1),
        };
    }
    Some(end)
}

/// Returns the length of the string or character literal at the start of `text`, if there is one.
fn literal_length(text: &str) -> Option<usize> {
    if let Some(raw) = ["r", "br", "cr"]
        .iter()
        .find_map(|it| text.strip_prefix(it))
    {
        let quoted = raw.trim_start_matches('#');
        let body = quoted.strip_prefix('"')?;
        let end = format!("\"{}", &raw[..raw.len() - quoted.len()]);
        return Some(text.len() - body.len() + body.find(&end)? + end.len());
    }
    let mut chars = text.char_indices();
    let (_, quote) = chars.next().filter(|(_, c)| matches!(c, '"' | '\''))?;
    let is_lifetime = !text.starts_with("'\\") && text.chars().nth(2) != Some('\'');
    if quote == '\'' && is_lifetime {
        return None;
    }
    while let Some((index, c)) = chars.next() {
        if c == quote {
            return Some(index + 1);
        }
        if c == '\\' {
            chars.next();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: &str = "mod low; pub mod middle; mod high; #[cfg(test)] mod fixtures;
        pub use high::{Server, inner::Port as Listener}; pub use crate::low::Id; pub use bytes::Bytes;
        pub struct Global;";

    /// Checks a crate of three layers in which `file` contains `text`.
    fn check_with(file: &str, text: &str) -> Vec<String> {
        let files = [
            ("lib.rs", ROOT),
            ("low.rs", ""),
            ("middle.rs", "mod child;"),
            ("middle/child.rs", ""),
            ("high/mod.rs", "use crate::{low::Id, middle};"),
            ("fixtures.rs", "use crate::high::Server;"),
            (file, text),
        ];
        let sources = files.map(|(file, text)| (file.to_owned(), text.to_owned()));
        violations(&sources.into_iter().collect(), &["low", "middle", "high"])
    }

    #[test]
    fn rejects_references_to_a_higher_layer() {
        for text in [
            "use crate::high::Server;",
            "fn f() { crate::high::start::<u8>() }",
            "use crate::{low::{self, Id}, high};",
            "use {std::fmt, crate::high as other};",
            "use super::super::high::Server;",
            "use super::{super::{high::Server}};",
            "mod inner { use super::super::super::high; }",
            "mod inner { fn f() {} } use super::super::high;",
            "use crate::Server;",
            "fn f(_: crate::Listener) {}",
            "#[cfg(test)] use std::fmt; use crate::high;",
            "#[cfg(test)] mod tests { fn f() {} } use crate::high;",
            "struct S { #[cfg(test)] a: u8, b: crate::Server }",
            "fn f<'a>(_: &'a str) -> [char; 2] { ['\"', '\\''] } use crate::high;",
            "const URL: &str = \"https://a\\\"\"; use crate::high;",
            "const RAW: &str = r#\"\"\\\"#; use crate::high;",
        ] {
            assert_eq!(
                check_with("middle/child.rs", &format!("// First line.\n{text}")),
                ["middle/child.rs:2: layer middle refers to the higher layer high"],
                "{text}"
            );
        }
    }

    #[test]
    fn accepts_lower_layers_comments_literals_and_tests() {
        for text in [
            "use crate::{low::{self, high}, middle::high};",
            "use super::high; use self::high::Server; use other::high;",
            "use super::super::low::Id;",
            "mod inner { use super::super::high; }",
            "use crate::{Bytes, Id};",
            "pub(crate) struct A; pub(super) struct B; pub(in crate::middle) struct C;",
            "/// See [`crate::high`].\n/* /* nested */ crate::high */",
            "const A: &str = \"crate::high\"; const B: &str = r#\"\" crate::high\"#;",
            "#[cfg(test)] mod tests { fn f() {} use crate::high; }",
            "#[cfg(test)] fn f<A, B>(_: A, _: B) { crate::high::start() }",
            "#[cfg(test)] mod tests;",
        ] {
            assert_eq!(check_with("middle/child.rs", text), [""; 0], "{text}");
        }
    }

    #[test]
    fn rejects_items_and_glob_imports_of_the_crate_root() {
        for (text, name) in [("use crate::Global;", "Global"), ("use super::*;", "*")] {
            let expected = format!(
                "low.rs:1: layer low refers to {name} in the crate root; move it into a layer"
            );
            assert_eq!(check_with("low.rs", text), [expected]);
        }
    }

    #[test]
    fn the_table_must_match_the_modules() {
        assert_eq!(
            check_with("lib.rs", "mod low; mod middle; mod high; mod extra {}"),
            ["lib.rs: module extra is in no layer (LAYERS in xtask)"]
        );
        assert_eq!(
            check_with("lib.rs", "mod low; mod middle;"),
            ["lib.rs: layer high is not a module"]
        );
        assert_eq!(
            check_with("low.rs", "mod missing;"),
            ["low.rs: failed to find low/missing.rs"]
        );
    }
}
