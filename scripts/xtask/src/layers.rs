//! Checks the layering inside a crate: each top-level module may refer only to the modules in lower layers.
//!
//! The check follows `mod` declarations from `src/lib.rs` and resolves every path that starts with `crate`, `super` or
//! `self`. A name that the crate root re-exports belongs to the layer that defines it. Any other item of the crate root
//! is above all layers. Comments, literals and items under `#[cfg(test)]` are ignored.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;

use crate::modules::{self, Sources, scan};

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
            "grpc_socket",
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
            "cri",
            "agent",
            "portable",
        ],
    ),
];

pub fn check(root: &Path, findings: &mut Vec<String>) -> Result<()> {
    for (directory, layers) in LAYERS {
        let sources = modules::read_sources(&root.join(directory))?;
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
    let imports = root
        .references
        .iter()
        .filter(|reference| reference.module.is_empty());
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
            match module.file(sources) {
                Some((child, text)) => pending.push((child, scan(text, &module.path))),
                None => findings.push(format!(
                    "{file}: failed to find {}.rs",
                    module.path.join("/")
                )),
            }
        }
    }
    findings.sort();
    findings.dedup();
    findings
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
