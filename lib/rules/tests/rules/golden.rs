//! Golden tests of the write path: each manifest yields the stored object or an error.
//!
//! A golden file holds test cases. A case starts with `=== title`, followed by `--- manifest` (YAML to create) or `---
//! then` (YAML to update with). Each YAML block is followed by `--- warned` (one warning per line, if there are any)
//! and by either `--- stored` (the stored object) or `--- refused` (code, reason, and one error per line). After a
//! manifest has created a CRD, later manifests in the same case may use the kind that the CRD defines.
//!
//! To regenerate the files, run `UPDATE_GOLDEN=1 cargo test -p trireme-rules golden` and review the diff.

use std::sync::Arc;

use trireme_model::kinds::custom::ParsedCrd;
use trireme_model::kinds::{self, Kinds};
use trireme_model::schema::FieldValidation;
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_rules::{defaults, schema, strategy, validate};

/// Runs a manifest through parsing, defaulting and validation. Returns the object as the API server would store it,
/// together with the warnings.
fn admit(
    table: &Kinds,
    manifest: &str,
    old: Option<&Value>,
) -> Result<(Value, Vec<String>), Status> {
    let now = "2026-01-02T03:04:05Z".parse().expect("a valid timestamp");
    let (mut object, duplicates) = schema::parse_yaml(manifest.as_bytes())?;
    let api_version = meta::api_version(&object).to_owned();
    let name = meta::kind(&object).to_owned();
    let kind = table.find_kind(&api_version, &name).ok_or_else(|| {
        Status::bad_request(format!(
            "no kind {name:?} is registered for version {api_version:?}"
        ))
    })?;
    let mut warnings =
        schema::check_parsed(kind, &mut object, duplicates, FieldValidation::Strict)?;

    // If several API versions of a kind share the same storage, convert the object to the one version in which
    // defaulting and validation run (the working version).
    let kind = &kind.working_version();
    object["apiVersion"] = kind.api_version().into();
    if kind.is_namespaced() && meta::namespace(&object).is_empty() {
        meta::set_namespace(&mut object, "default");
    }

    defaults::apply(kind, &mut object);
    let uid = "00000000-0000-0000-0000-000000000001";
    match old {
        None => strategy::prepare_create(kind, &mut object, uid, now),
        Some(old) => strategy::prepare_update(kind, &mut object, old),
    }

    warnings.extend(validate::warnings(kind, &object));
    let (errors, validation_warnings) = validate::with_warnings(kind, &object, old);
    warnings.extend(validation_warnings);
    if errors.is_empty() {
        Ok((object, warnings))
    } else {
        Err(Status::invalid(kind, meta::name(&object), errors))
    }
}

fn format_error(status: &Status) -> String {
    let mut text = format!("{} {}\n", status.code, status.reason);
    let causes = status
        .details
        .as_ref()
        .and_then(|details| details["causes"].as_array().cloned());
    match causes {
        Some(causes) => {
            for cause in causes {
                let part = |name: &str| cause[name].as_str().unwrap_or("").to_owned();
                text.push_str(&format!("{}: {}\n", part("field"), part("message")));
            }
        }
        None => text.push_str(&format!("{}\n", status.message)),
    }
    text
}

/// Splits a golden file into cases, each with a title and its (heading, text) blocks.
fn cases(text: &str) -> Vec<(String, Vec<(String, String)>)> {
    let mut cases: Vec<(String, Vec<(String, String)>)> = Vec::new();
    for line in text.lines() {
        if let Some(title) = line.strip_prefix("=== ") {
            cases.push((title.to_owned(), Vec::new()));
        } else if let Some(heading) = line.strip_prefix("--- ") {
            cases
                .last_mut()
                .expect("a case title precedes the first block")
                .1
                .push((heading.to_owned(), String::new()));
        } else if let Some(block) = cases.last_mut().and_then(|case| case.1.last_mut()) {
            block.1.push_str(line);
            block.1.push('\n');
        }
    }
    cases
}

fn run(text: &str) -> String {
    let mut out = String::new();
    for (title, blocks) in cases(text) {
        if !out.is_empty() {
            out.push('\n');
        }
        out.push_str(&format!("=== {title}\n"));
        let mut stored: Option<Value> = None;
        let mut table = Kinds::built_in();
        for (heading, text) in blocks {
            let text = text.trim_end();
            let result = match heading.as_str() {
                "manifest" => admit(&table, text, None),
                "then" => admit(&table, text, stored.as_ref()),
                _ => continue,
            };
            out.push_str(&format!("--- {heading}\n{text}\n"));
            match result {
                Ok((object, warnings)) => {
                    if !warnings.is_empty() {
                        out.push_str(&format!("--- warned\n{}\n", warnings.join("\n")));
                    }
                    out.push_str("--- stored\n");
                    out.push_str(
                        &trireme_yaml::manifest::to_string(&object)
                            .expect("the object serializes as YAML"),
                    );
                    // Defaulting a stored object again must not change it.
                    let kind = table
                        .find_kind(meta::api_version(&object), meta::kind(&object))
                        .expect("the kind is registered");
                    let mut redefaulted = object.clone();
                    defaults::apply(kind, &mut redefaulted);
                    schema::check(kind, &mut redefaulted, FieldValidation::Strict)
                        .expect("the stored object passes the schema check");
                    assert_eq!(redefaulted, object, "{title}: defaults are not idempotent");
                    if kind == kinds::CUSTOM_RESOURCE_DEFINITION {
                        // Remove the status, so that the CRD's kind is served. A CRD without a status counts as
                        // established.
                        meta::map_mut(&mut redefaulted).remove("status");
                        let definition = ParsedCrd::read(&redefaulted).expect("a valid CRD");
                        table =
                            Arc::new(Kinds::with(&[definition]).expect("a registry with the CRD"));
                    }
                    stored = Some(object);
                }
                Err(status) => {
                    out.push_str("--- refused\n");
                    out.push_str(&format_error(&status));
                }
            }
        }
    }
    out
}

#[test]
fn manifests_match_the_golden_files() {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden");
    let mut files = 0;
    let mut mismatches = Vec::new();
    for entry in std::fs::read_dir(dir).expect("read the golden directory") {
        let path = entry.expect("read a directory entry").path();
        if path.extension().is_none_or(|extension| extension != "txt") {
            continue;
        }
        files += 1;
        let expected = std::fs::read_to_string(&path).expect("read the golden file");
        let actual = run(&expected);
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(&path, &actual).expect("write the golden file");
        } else if actual != expected {
            let first = actual
                .lines()
                .zip(expected.lines())
                .find(|(actual, expected)| actual != expected);
            mismatches.push(format!(
                "{}: first difference (actual, expected): {first:?}",
                path.display()
            ));
        }
    }
    assert!(files > 0, "no golden files in {dir}");
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}
