//! Tests of how objects affect requests, from admission through to the proxy's routing and authorization decisions.

mod authorization;
mod exposure;
mod field_states;
mod generated;
mod options;
mod protocols;
mod scripts;
mod statuses;
mod telemetry;

use serde_json::{Value, json};
use trireme_mesh::Mesh;
use trireme_mesh::policy_gap::{self, Gap, Objects};
use trireme_model::kinds::Kind;
use trireme_model::meta;
use trireme_model::schema::FieldValidation;
use trireme_model::status::{FieldError, Status};
use trireme_rules::{defaults, schema, validate};

use crate::support;

fn file(name: &str) -> String {
    let path = format!(
        "{}/tests/integration/kinds/{name}",
        env!("CARGO_MANIFEST_DIR")
    );
    std::fs::read_to_string(path).expect(name)
}

/// The reason why admission rejects an object. Scripts match their `refused:` assertions against the message.
#[derive(Debug, thiserror::Error)]
enum AdmissionError {
    #[error("{0:?}")]
    Schema(Status),
    #[error("{0:?}")]
    Invalid(Vec<FieldError>),
    #[error("not enforced for {}", .0.description)]
    Unenforced(Gap),
}

/// The objects that have been admitted, of which later ones replace earlier ones.
struct Admitted<'a>(&'a [Value]);

impl Objects for Admitted<'_> {
    type Error = !;

    fn list(&self, kind: &Kind, namespace: Option<&str>) -> Result<Vec<Value>, !> {
        let matches = |object: &&Value| {
            support::kind_of(object) == kind
                && namespace.is_none_or(|namespace| meta::namespace(object) == namespace)
        };
        Ok(self.0.iter().filter(matches).cloned().collect())
    }

    fn get(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Value> {
        let Ok(objects) = self.list(kind, kind.is_namespaced().then_some(namespace));
        objects
            .into_iter()
            .rfind(|object| meta::name(object) == name)
    }
}

fn is_stored(object: &Value) -> bool {
    object["metadata"]["labels"]["stored"] == "earlier"
}

/// Returns the object as the API server would store it, or the admission error. An object with the label `stored:
/// earlier` stands for one that an earlier release accepted.
fn admit(mut object: Value) -> Result<Value, AdmissionError> {
    let kind = support::kind_of(&object);
    if !kind.is_istio() && object["kind"] != "ConfigMap" {
        return Ok(object);
    }
    object["apiVersion"] = json!(kind.api_version());
    schema::check(kind, &mut object, FieldValidation::Strict).map_err(AdmissionError::Schema)?;
    defaults::apply(kind, &mut object);
    let errors = validate::create(kind, &object);
    match errors.is_empty() || is_stored(&object) {
        true => Ok(object),
        false => Err(AdmissionError::Invalid(errors)),
    }
}

/// Parses the base objects in `cluster.yaml` and the additional objects in `yaml`, and runs all of them through
/// admission. Returns the objects as they would be stored, or the first admission error.
fn objects(yaml: &str) -> Result<Vec<Value>, AdmissionError> {
    let all = support::documents(&format!("{}\n---\n{yaml}", file("cluster.yaml")));
    let all: Vec<Value> = all.into_iter().map(admit).collect::<Result<_, _>>()?;
    if yaml.contains("targetRef") {
        for (index, object) in all.iter().enumerate() {
            if let Some(kind) = policy_gap::checked_kind(support::kind_of(object))
                && !is_stored(object)
                && let Ok(Some(gap)) = policy_gap::opened_by(&Admitted(&all[..index]), kind, object)
            {
                return Err(AdmissionError::Unenforced(gap));
            }
        }
    }
    Ok(all)
}

fn mesh_of(objects: &[Value]) -> Mesh {
    let mut mesh = Mesh::new();
    for object in objects {
        support::apply(&mut mesh, object);
    }
    mesh
}

fn cluster(yaml: &str) -> Mesh {
    mesh_of(&objects(yaml).expect("the objects should be admitted"))
}
