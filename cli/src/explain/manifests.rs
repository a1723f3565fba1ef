//! Parses and validates manifest files for `--what-if`. A file can contain multiple documents, and can use any text
//! encoding that is common in editors.

use std::path::Path;

use anyhow::{Result, bail};
use serde_json::Value;
use trireme_client::manifests::{Selection, Traversal, name};
use trireme_client::now;
use trireme_controllers::scheduler::{affects_placement, has_pods};
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_model::schema::FieldValidation;
use trireme_model::{manifest, meta};
use trireme_rules::{defaults, schema, strategy, validate};

#[derive(Debug, Default)]
pub struct Manifests {
    /// The objects that affect scheduling, validated as the API server would validate them.
    pub objects: Vec<(Kind, Value)>,
    pub priority_classes: Vec<Value>,
    /// Kind and name of every object in the manifests that does not affect scheduling.
    pub others: Vec<String>,
}

/// Reads the manifests in a file or a directory; `-` means standard input.
pub fn read(path: &Path, traversal: Traversal, namespace: &str) -> Result<Manifests> {
    let selection = Selection::new(&[path.to_owned()], traversal)?;
    for warning in &selection.warnings {
        eprintln!("Warning: {warning}");
    }

    let files = selection.read().collect::<Result<Vec<_>, _>>()?;
    parse_files(&name(path), &files, namespace)
}

/// Parses files, given their names and contents. `source` is the name of the file or directory that the user gave.
fn parse_files(source: &str, files: &[(String, Vec<u8>)], namespace: &str) -> Result<Manifests> {
    let mut manifests = Manifests::default();
    let mut errors = Vec::new();
    for (file, bytes) in files {
        for (number, document) in manifest::parse_file(bytes) {
            let location = format!("{file}, document {number}");
            match document {
                Ok(document) => {
                    errors.extend(manifests.add_document(document, &location, namespace))
                }
                Err(status) => errors.push(format!("{location}: {status}")),
            }
        }
    }

    if !errors.is_empty() {
        bail!("{}", errors.join("\n"));
    }
    if manifests.objects.is_empty() && manifests.others.is_empty() {
        bail!("{source} contains no manifests");
    }
    Ok(manifests)
}

impl Manifests {
    /// Adds a document's valid objects, and returns the errors of the others.
    fn add_document(
        &mut self,
        document: manifest::Document,
        location: &str,
        namespace: &str,
    ) -> Vec<String> {
        for warning in document.warnings(location) {
            eprintln!("Warning: {warning}");
        }

        let mut errors = Vec::new();
        for object in document.into_objects() {
            let location = match (meta::kind(&object), meta::name(&object)) {
                ("", _) => location.to_owned(),
                (kind, name) => format!("{location} ({kind} {name})"),
            };
            if let Err(problems) = self.add(object, namespace) {
                errors.extend(
                    problems
                        .iter()
                        .map(|problem| format!("{location}: {problem}")),
                );
            }
        }
        errors
    }

    fn add(&mut self, mut object: Value, namespace: &str) -> Result<(), Vec<String>> {
        let version = meta::api_version(&object);
        let kind = meta::kind(&object);
        if version.is_empty() || kind.is_empty() {
            return Err(vec!["apiVersion and kind are required".to_owned()]);
        }

        let kinds = Kinds::built_in();
        let found = kinds.find_kind(version, kind);
        let known = found.filter(|kind| {
            has_pods(kind) || affects_placement(kind) || **kind == *kinds::PRIORITY_CLASS
        });
        let Some(kind) = known else {
            self.others.push(format!("{kind} {}", meta::name(&object)));
            return Ok(());
        };
        schema::check(kind, &mut object, FieldValidation::Strict)
            .map_err(|status| vec![status.message])?;
        if kind.is_namespaced() && meta::namespace(&object).is_empty() {
            meta::set_namespace(&mut object, namespace);
        }

        if meta::name(&object).is_empty() && !meta::generate_name(&object).is_empty() {
            let name = format!("{}what-if", meta::generate_name(&object));
            meta::set_name(&mut object, &name);
        }
        let mut stored = object.clone();
        defaults::apply(kind, &mut stored);
        strategy::prepare_create(kind, &mut stored, "what-if", now());

        let errors = validate::create(kind, &stored);
        if !errors.is_empty() {
            return Err(errors.iter().map(ToString::to_string).collect());
        }
        match kind == kinds::PRIORITY_CLASS {
            true => self.priority_classes.push(object),
            false => self.objects.push((kind.clone(), object)),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD: &str = "apiVersion: v1\r\nkind: Pod\r\nmetadata: {name: web}\r\n\
                       spec: {containers: [{name: main, image: web}]}\r\n";

    fn parse(file: &str, bytes: &[u8], namespace: &str) -> Result<Manifests> {
        parse_files(file, &[(file.to_owned(), bytes.to_vec())], namespace)
    }

    #[test]
    fn scalars_are_read_as_by_kubectl() {
        let text = POD.replace("spec: {", "spec: {hostNetwork: yes, ");
        let manifests = parse("web.yaml", text.as_bytes(), "shop").unwrap();
        assert_eq!(manifests.objects[0].1["spec"]["hostNetwork"], true);
    }

    #[test]
    fn parses_crlf_and_utf16_manifests() {
        let text =
            format!("{POD}---\r\napiVersion: v1\r\nkind: ConfigMap\r\nmetadata: {{name: c}}\r\n");
        let units = "\u{feff}".encode_utf16().chain(text.encode_utf16());
        let utf16: Vec<u8> = units.flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &utf16] {
            let manifests = parse("web.yaml", bytes, "shop").unwrap();
            assert_eq!(meta::namespace(&manifests.objects[0].1), "shop");
            assert_eq!(manifests.others, ["ConfigMap c"]);
        }
    }

    #[test]
    fn errors_name_file_document_and_field() {
        let error_of = |text: &str| {
            parse("web.yaml", text.as_bytes(), "default")
                .unwrap_err()
                .to_string()
        };
        let message = error_of(&format!("{POD}---\n{}", POD.replace("image", "picture")));
        assert!(
            message.starts_with("web.yaml, document 2 (Pod web): "),
            "{message}"
        );
        assert!(message.contains("spec.containers[0].picture"), "{message}");
        let message = error_of(&POD.replace("main", "Main"));
        assert!(
            message.contains("spec.containers[0].name: Invalid value"),
            "{message}"
        );
        assert!(error_of("a: 1").contains("apiVersion and kind"));
        assert!(error_of("a: [").starts_with("web.yaml, document 1: "));
        assert_eq!(error_of("# nothing"), "web.yaml contains no manifests");
    }
}
