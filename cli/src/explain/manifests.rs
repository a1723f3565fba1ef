//! Parses and validates manifest files for `--what-if`. A file can contain multiple documents, and can use any text
//! encoding that is common in editors.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, bail};
use serde_json::Value;
use trireme_client::now;
use trireme_controllers::scheduler::{affects_placement, has_pods};
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_model::meta;
use trireme_model::schema::FieldValidation;
use trireme_rules::{defaults, schema, strategy, validate};

#[derive(Debug, Default)]
pub struct Manifests {
    /// The objects that affect scheduling, validated as the API server would validate them.
    pub objects: Vec<(Kind, Value)>,
    pub priority_classes: Vec<Value>,
    /// Kind and name of every object in the manifests that does not affect scheduling.
    pub others: Vec<String>,
}

/// Reads the manifests in `file`; `-` means standard input.
pub fn read(file: &Path, namespace: &str) -> Result<Manifests> {
    let is_stdin = file == Path::new("-");
    let mut bytes = Vec::new();
    let read = match is_stdin {
        true => std::io::stdin().read_to_end(&mut bytes),
        false => std::fs::File::open(file).and_then(|mut file| file.read_to_end(&mut bytes)),
    };
    let name = match is_stdin {
        true => "standard input".to_owned(),
        false => file.display().to_string(),
    };
    read.with_context(|| format!("failed to read {name}"))?;
    parse(&name, &bytes, namespace)
}

fn parse(file: &str, bytes: &[u8], namespace: &str) -> Result<Manifests> {
    let mut manifests = Manifests::default();
    let mut errors = Vec::new();
    for (number, document) in schema::parse_documents(bytes) {
        let location = format!("{file}, document {number}");
        let (object, duplicates) = match document {
            Ok(document) => document,
            Err(status) => {
                errors.push(format!("{location}: {status}"));
                continue;
            }
        };

        // Expand lists, as written by `kubectl get -o yaml`.
        let items = object["items"].as_array().cloned();
        let found = match items {
            Some(items) if meta::kind(&object).ends_with("List") => items,
            _ => vec![object],
        };
        for object in found {
            let location = match (meta::kind(&object), meta::name(&object)) {
                ("", _) => location.clone(),
                (kind, name) => format!("{location} ({kind} {name})"),
            };
            if let Err(problems) = manifests.add(object, duplicates.clone(), namespace) {
                errors.extend(
                    problems
                        .iter()
                        .map(|problems| format!("{location}: {problems}")),
                );
            }
        }
    }

    if !errors.is_empty() {
        bail!("{}", errors.join("\n"));
    }
    if manifests.objects.is_empty() && manifests.others.is_empty() {
        bail!("{file} contains no manifests");
    }
    Ok(manifests)
}

impl Manifests {
    fn add(
        &mut self,
        mut object: Value,
        duplicates: Vec<String>,
        namespace: &str,
    ) -> Result<(), Vec<String>> {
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
        schema::check_parsed(kind, &mut object, duplicates, FieldValidation::Strict)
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
