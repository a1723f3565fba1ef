//! Extracts the Kubernetes OpenAPI definitions from the sources of the k8s-openapi crate, for
//! `src/openapi/definitions.rs`.
//!
//! The `schemars` feature of k8s-openapi provides the same data, but that feature takes longer to compile than the rest
//! of k8s-openapi. The definitions contain descriptions that were written by the Kubernetes project, so they are
//! extracted at build time instead of being copied into this repository.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// The Kubernetes version that the workspace manifest selects in k8s-openapi.
const KUBERNETES_VERSION: &str = "v1_36";

/// Files that list the API types to extract. Types that they reference are included transitively.
const TYPES: [&str; 3] = [
    "../model/src/schema/types.txt",
    "../model/src/schema/apiextensions.txt",
    "../model/src/schema/apiregistration.txt",
];
/// OpenAPI definition name of the `Patch` type. It is the only extracted API type that the files in [`TYPES`] do not
/// list, because a patch body has no fixed structure.
const PATCH: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Patch";

fn main() -> Outcome<()> {
    // No `rerun-if-changed` line is needed for k8s-openapi. That crate declares the `links` manifest key, so Cargo
    // reruns this script whenever its version changes.
    println!("cargo:rerun-if-changed=build.rs");
    let mut types = String::new();
    for file in TYPES {
        println!("cargo:rerun-if-changed={file}");
        types += &std::fs::read_to_string(file)?;
    }

    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let mut sources = Sources::default();
    sources.read(
        &package_dir(&out)?.join("src").join(KUBERNETES_VERSION),
        "crate",
    )?;

    let roots = types.lines().filter(|line| !line.starts_with(' '));
    let mut pending: Vec<&str> = roots.filter_map(|line| line.split(' ').next()).collect();
    pending.push(PATCH);
    let mut found = BTreeMap::new();
    while let Some(name) = pending.pop() {
        if let Some(source) = sources.schemas.get(name)
            && !found.contains_key(name)
        {
            let schema = Schema::parse(source, &sources.names, &mut pending);
            found.insert(name, schema.map_err(|error| format!("{name}: {error}"))?);
        }
    }

    let members: Vec<String> = found
        .iter()
        .map(|(name, schema)| format!("\"{name}\":{schema}"))
        .collect();
    std::fs::write(
        out.join("definitions.json"),
        format!("{{{}}}", members.join(",")),
    )?;
    Ok(())
}

/// Returns the directory of the k8s-openapi sources, in cargo's cache or a vendor directory. To find it, runs `cargo
/// metadata` on a temporary package that depends only on k8s-openapi. Running the command on the workspace could fail,
/// because some workspace dependencies may not have been downloaded.
fn package_dir(out: &Path) -> Outcome<PathBuf> {
    let probe = out.join("probe");
    std::fs::create_dir_all(probe.join("src"))?;
    std::fs::write(probe.join("src/lib.rs"), "")?;
    std::fs::write(
        probe.join("Cargo.toml"),
        "[package]\nname = \"probe\"\nedition = \"2024\"\n[dependencies]\nk8s-openapi = \"*\"\n[workspace]\n",
    )?;
    std::fs::copy("../../Cargo.lock", probe.join("Cargo.lock"))?;
    let output = Command::new(std::env::var("CARGO")?)
        .args(["metadata", "--format-version", "1", "--offline"])
        .args(["--filter-platform", &std::env::var("TARGET")?])
        .arg("--manifest-path")
        .arg(probe.join("Cargo.toml"))
        .output()?;
    let stdout = String::from_utf8(output.stdout)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    stdout
        .split_once("\"name\":\"k8s-openapi\",\"version\"")
        .and_then(|(_, rest)| rest.split_once("\"manifest_path\":\""))
        .and_then(|(_, rest)| rest.split_once('"'))
        .and_then(|(manifest, _)| Path::new(manifest).parent())
        .map(Path::to_owned)
        .ok_or_else(|| {
            format!("failed to locate the k8s-openapi sources with cargo metadata: {stderr}").into()
        })
}

/// Index of the k8s-openapi source files.
#[derive(Default)]
struct Sources {
    /// Maps the path of a Rust type to its OpenAPI definition name.
    names: BTreeMap<String, String>,
    /// Maps a definition name to the source code that builds its schema.
    schemas: BTreeMap<String, String>,
}

impl Sources {
    fn read(&mut self, dir: &Path, module: &str) -> Outcome<()> {
        for entry in
            std::fs::read_dir(dir).map_err(|error| format!("{}: {error}", dir.display()))?
        {
            let path = entry?.path();
            if path.is_dir() {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                self.read(&path, &format!("{module}::{name}"))?;
                continue;
            }
            let text = std::fs::read_to_string(&path)?;
            let parts = text
                .split_once("crate::schemars::JsonSchema for ")
                .and_then(|(_, rest)| rest.split_once(" {"))
                .and_then(|(kind, rest)| Some((kind, rest.split_once('"')?.1)))
                .and_then(|(kind, rest)| Some((kind, rest.split_once('"')?)))
                .and_then(|(kind, (name, rest))| {
                    Some((kind, name, rest.split_once("json_schema!(")?.1))
                });
            if let Some((kind, name, schema)) = parts {
                self.names
                    .insert(format!("{module}::{kind}"), name.to_owned());
                self.schemas.insert(name.to_owned(), schema.to_owned());
            }
        }
        Ok(())
    }
}

/// Parser for the argument of the `json_schema!` macro calls in the k8s-openapi sources. The argument is JSON with two
/// differences. It can have trailing commas, and references to other schemas are written as Rust code.
struct Schema<'a, 'o> {
    rest: &'a str,
    names: &'a BTreeMap<String, String>,
    /// Names of the OpenAPI definitions that the parsed schemas refer to, and that still have to be extracted.
    pending: &'o mut Vec<&'a str>,
}

impl<'a> Schema<'a, '_> {
    fn parse(
        source: &'a str,
        names: &'a BTreeMap<String, String>,
        pending: &mut Vec<&'a str>,
    ) -> Outcome<String> {
        Schema {
            rest: source,
            names,
            pending,
        }
        .value()
    }

    fn value(&mut self) -> Outcome<String> {
        self.rest = self.rest.trim_start();
        match self.rest.chars().next().unwrap_or_default() {
            '"' => self.string(),
            '{' => self.members('}', |schema| {
                let name = schema.string()?;
                schema.expect_token(":")?;
                Ok(format!("{name}:{}", schema.value()?))
            }),
            '[' => self.members(']', Schema::value),
            '(' | '_' => self.reference(),
            _ => {
                let end = self
                    .rest
                    .find([',', '}', ']', '\n'])
                    .unwrap_or(self.rest.len());
                let (word, rest) = self.rest.split_at(end);
                self.rest = rest;
                Ok(word.to_owned())
            }
        }
    }

    fn members(
        &mut self,
        end: char,
        parse_member: impl Fn(&mut Self) -> Outcome<String>,
    ) -> Outcome<String> {
        let opening = &self.rest[..1];
        self.expect_token(opening)?;
        let mut members = Vec::new();
        loop {
            self.rest = self.rest.trim_start();
            if let Some(rest) = self.rest.strip_prefix(end) {
                self.rest = rest;
                return Ok(format!("{opening}{}{end}", members.join(",")));
            }
            members.push(parse_member(self)?);
            self.rest = self.rest.trim_start();
            self.rest = self.rest.strip_prefix(',').unwrap_or(self.rest);
        }
    }

    fn expect_token(&mut self, expected: &str) -> Outcome<()> {
        let rest = self.rest.trim_start();
        self.rest = rest.strip_prefix(expected).ok_or_else(|| {
            let found: String = rest.chars().take(40).collect();
            format!("expected {expected}, found {found:?}")
        })?;
        Ok(())
    }

    /// Parses a string literal. Rust and JSON escapes are the same, except for single quotes.
    fn string(&mut self) -> Outcome<String> {
        self.expect_token("\"")?;
        let mut escaped = false;
        let end = self.rest.find(|letter| {
            let is_end = letter == '"' && !escaped;
            escaped = letter == '\\' && !escaped;
            is_end
        });
        let (text, rest) = self
            .rest
            .split_at(end.ok_or("unterminated string literal")?);
        self.rest = &rest[1..];
        Ok(format!("\"{}\"", text.replace("\\'", "'")))
    }

    /// Converts a reference to another schema in the k8s-openapi sources, `subschema_for::<Type>()`, into a JSON
    /// `$ref`. The call may be wrapped in a block that adds a description.
    fn reference(&mut self) -> Outcome<String> {
        let block = self.rest.starts_with("({");
        let bracketed = self.rest.starts_with('(');
        let (_, rest) = self
            .rest
            .split_once("subschema_for::<")
            .ok_or("expected a subschema_for call")?;
        let (kind, rest) = rest
            .split_once(">()")
            .ok_or("expected a type argument in subschema_for")?;
        let name = self
            .names
            .get(kind)
            .ok_or_else(|| format!("no schema was found for type {kind}"))?;
        self.pending.push(name);
        self.rest = rest;

        let mut description = String::new();
        if block {
            let (_, rest) = rest
                .split_once("insert(\"description\".into(), ")
                .ok_or("failed to parse the k8s-openapi source: expected a description in the schema block")?;
            self.rest = rest;
            description = format!(",\"description\":{}", self.string()?);
            self.rest = self.rest.split_once("})").ok_or("unterminated block")?.1;
        } else if bracketed {
            self.expect_token(")")?;
        }

        Ok(format!(
            "{{\"$ref\":\"#/definitions/{name}\"{description}}}"
        ))
    }
}
