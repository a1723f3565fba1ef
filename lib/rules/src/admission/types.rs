//! Type checking of ValidatingAdmissionPolicy expressions against the kinds that the policy matches. The schemas of
//! those kinds can change later, so a policy with type errors is still accepted, and the errors are reported in its
//! status.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};
use trireme_cel::{ANY, Field, ListSemantics, Shape, ShapeKind, Type};
use trireme_model::json::{items, text};
use trireme_model::kinds::{Kind, Kinds};
use trireme_model::schema::tree::{self, Container, Tree};

use crate::policy_expression::{Declarations, Scope};
use crate::schema::{self, KindSchema, Schema};

/// Maximum number of kinds that one policy is type-checked against.
const MAX_CHECKED_KINDS: usize = 10;
const METADATA: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// Returns the `expressionWarnings` for the status of a ValidatingAdmissionPolicy.
pub fn check_types(kinds: &Kinds, policy: &Value) -> Vec<Value> {
    let spec = &policy["spec"];
    let param_kind = &spec["paramKind"];
    let params = kinds
        .find_kind(text(param_kind, "apiVersion"), text(param_kind, "kind"))
        .map(type_of);
    let declarations = Declarations {
        params: !param_kind.is_null(),
        authorizer: true,
        patch_types: false,
    };
    let scopes: Vec<(String, Scope)> = matched_kinds(kinds, spec)
        .into_iter()
        .map(|kind| {
            let params = params.clone().unwrap_or(Type::Dyn);
            let mut scope = Scope::typed(declarations, type_of(kind), params);
            scope.add(items(&spec["variables"]));
            let name = format!("{}/{}, Kind={}", kind.group(), kind.version(), kind.kind());
            (name, scope)
        })
        .collect();

    let mut warnings = Vec::new();
    for (index, validation) in items(&spec["validations"]).iter().enumerate() {
        for field in ["expression", "messageExpression"] {
            let source = text(validation, field);
            let errors = scopes.iter().filter_map(|(name, scope)| {
                let error = scope.check(source).err()?;
                Some(format!("{name}: {error}\n"))
            });
            let errors: Vec<String> = match source.is_empty() {
                true => Vec::new(),
                false => errors.collect(),
            };
            if !errors.is_empty() {
                let path = format!("spec.validations[{index}].{field}");
                warnings.push(json!({"fieldRef": path, "warning": errors.join("\n")}));
            }
        }
    }
    warnings
}

/// Returns the kinds that a policy's rules list explicitly. Wildcards are skipped.
fn matched_kinds<'a>(kinds: &'a Kinds, spec: &Value) -> Vec<&'a Kind> {
    let mut found: Vec<&Kind> = Vec::new();
    for rule in items(&spec["matchConstraints"]["resourceRules"]) {
        let of = |field: &str| {
            let texts = items(&rule[field]).iter().filter_map(Value::as_str);
            texts
                .filter(|text| !text.contains(['*', '/']))
                .collect::<Vec<&str>>()
        };
        for group in of("apiGroups") {
            for version in of("apiVersions") {
                let resources = of("resources").into_iter();
                found.extend(resources.filter_map(|plural| kinds.find(group, version, plural)));
            }
        }
    }
    found.sort();
    found.dedup();
    found.truncate(MAX_CHECKED_KINDS);
    found
}

/// Returns the CEL type of a kind's objects.
fn type_of(kind: &Kind) -> Type {
    let types = tree::tree();
    let mut fields = match kind.schema() {
        Schema::Type(index) => fields(types, index, &mut Vec::new()),
        Schema::Structural(schema) => match schema::shape(schema).map(|shape| shape.kind) {
            Some(ShapeKind::Object(fields)) => fields,
            _ => return Type::Dyn,
        },
        Schema::Unknown => return Type::Dyn,
    };
    for name in ["apiVersion", "kind"] {
        insert(&mut fields, name, Shape::of(ShapeKind::String));
    }
    if let Some(metadata) = types.index(METADATA) {
        let metadata = self::fields(types, metadata, &mut Vec::new());
        insert(
            &mut fields,
            "metadata",
            Shape::of(ShapeKind::Object(metadata)),
        );
    }
    Type::Object(Arc::new(Shape::of(ShapeKind::Object(fields))))
}

fn insert(fields: &mut BTreeMap<String, Field>, name: &str, shape: Shape) {
    let field = Field {
        name: name.to_owned(),
        shape: Arc::new(shape),
    };
    fields.insert(name.to_owned(), field);
}

/// Returns the CEL field definitions of the built-in Kubernetes type at `index` in `types`. `ancestors` lists the types
/// that contain it, so that the traversal can stop at a recursive type such as a CRD schema.
fn fields(types: &Tree, index: usize, ancestors: &mut Vec<usize>) -> BTreeMap<String, Field> {
    ancestors.push(index);
    let mut all = BTreeMap::new();
    for field in &types.types[index].fields {
        if let (true, tree::Shape::Struct(inner)) = (field.inline, field.shape) {
            all.extend(fields(types, inner, ancestors));
            continue;
        }
        let element = shape(types, field.shape, ancestors);
        let field_shape = match field.container {
            Container::One => element,
            Container::List => Shape::of(ShapeKind::List(Arc::new(element), ListSemantics::Atomic)),
            Container::Map => Shape::of(ShapeKind::Map(Arc::new(element))),
        };
        insert(&mut all, field.name, field_shape);
    }
    ancestors.pop();
    all
}

fn shape(types: &Tree, of: tree::Shape, ancestors: &mut Vec<usize>) -> Shape {
    Shape::of(match of {
        tree::Shape::String => ShapeKind::String,
        tree::Shape::Bool => ShapeKind::Bool,
        tree::Shape::Int32 | tree::Shape::Int64 => ShapeKind::Int,
        tree::Shape::Double => ShapeKind::Double,
        tree::Shape::Struct(index) if !ancestors.contains(&index) => {
            ShapeKind::Object(fields(types, index, ancestors))
        }
        tree::Shape::Strings => ShapeKind::List(
            Arc::new(Shape::of(ShapeKind::String)),
            ListSemantics::Atomic,
        ),
        // Treat all other fields as untyped JSON. Admission expressions see timestamps and quantities as plain strings,
        // and must parse them with CEL functions.
        _ => return Shape::clone(&ANY),
    })
}
