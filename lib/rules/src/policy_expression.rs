//! Compilation of admission CEL expressions: the declared variables and the expected result types.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use trireme_cel::{ANY, CompileError, Field, ListSemantics, Program, Shape, ShapeKind, Type};

/// Selects which optional CEL variables and types an admission expression may use. Standard variables such as `object`
/// and `request` are always available.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Declarations {
    pub params: bool,
    pub authorizer: bool,
    /// True if the expression may construct `Object` and `JSONPatch` values.
    pub patch_types: bool,
}

/// The type that an expression must evaluate to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpectedType {
    Bool,
    Text,
    TextOrNull,
    Object,
    Patch,
    Any,
}

/// The reason that an admission expression cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidExpression {
    #[error("compilation failed: {0}")]
    Compilation(#[from] CompileError),
    #[error("must evaluate to {expected} but got {actual}")]
    WrongType {
        expected: &'static str,
        actual: String,
    },
}

impl ExpectedType {
    fn check(self, actual: &Type) -> Result<(), InvalidExpression> {
        let step = Type::Named("JSONPatch");
        let (expected, is_match) = match self {
            ExpectedType::Bool => ("bool", *actual == Type::Bool),
            ExpectedType::Text => ("string", *actual == Type::String),
            ExpectedType::TextOrNull => (
                "one of [string null_type]",
                matches!(actual, Type::String | Type::Null),
            ),
            ExpectedType::Object => ("Object", *actual == Type::Named("Object")),
            // Also accept `list(dyn)`, which is the type of an empty list of patch operations (`[]`).
            ExpectedType::Patch => (
                "list(JSONPatch)",
                matches!(actual, Type::List(of) if **of == step || **of == Type::Dyn),
            ),
            ExpectedType::Any => ("anything", true),
        };
        match is_match {
            true => Ok(()),
            false => Err(InvalidExpression::WrongType {
                expected,
                actual: actual.to_string(),
            }),
        }
    }
}

/// The source text of an expression and the result of compiling it.
#[derive(Debug)]
pub(crate) struct Expression {
    pub text: String,
    pub program: Result<Program, InvalidExpression>,
}

/// A named expression of a policy, referenced as `variables.<name>`.
#[derive(Debug)]
pub(crate) struct Variable {
    pub name: String,
    pub expression: Expression,
}

/// The variables that are in scope for an expression, with their types.
pub(crate) struct Scope(Vec<(String, Type)>, VariableTypes);

impl Scope {
    pub fn new(declarations: Declarations) -> Scope {
        Scope::typed(declarations, Type::Dyn, Type::Dyn)
    }

    /// Creates a scope with specific types for `object`, `oldObject` and `params`.
    pub fn typed(declarations: Declarations, object: Type, params: Type) -> Scope {
        let mut all = vec![
            ("object", object.clone()),
            ("oldObject", object),
            ("request", REQUEST.type_of()),
            ("namespaceObject", NAMESPACE.type_of()),
        ];
        if declarations.params {
            all.push(("params", params));
        }
        if declarations.authorizer {
            let check_type = "kubernetes.authorization.ResourceCheck";
            all.push((
                "authorizer",
                Type::Named("kubernetes.authorization.Authorizer"),
            ));
            all.push(("authorizer.requestResource", Type::Named(check_type)));
        }
        if declarations.patch_types {
            for name in ["Object", "JSONPatch"] {
                all.push((name, Type::Meta(Arc::new(Type::Named(name)))));
            }
        }
        let owned = all.into_iter().map(|(name, of)| (name.to_owned(), of));
        Scope(owned.collect(), VariableTypes::default())
    }

    /// Compiles policy variables and adds them to the scope. Each variable can reference the variables that precede it.
    pub fn add(&mut self, variables: &[serde_json::Value]) -> Vec<Variable> {
        let mut compiled = Vec::new();
        for variable in variables {
            let source = |field: &str| variable[field].as_str().unwrap_or_default();
            let name = format!("variables.{}", source("name"));
            let expression = self.compile(source("expression"), ExpectedType::Any);
            let result = match &expression.program {
                Ok(program) => program.result().clone(),
                Err(_) => Type::Dyn,
            };
            self.1
                .0
                .insert(source("name").to_owned(), (name.clone(), result));
            compiled.push(Variable { name, expression });
        }
        compiled
    }

    pub fn compile(&self, text: &str, expected: ExpectedType) -> Expression {
        let program = self.check(text).map_err(InvalidExpression::Compilation);
        Expression {
            text: text.trim().to_owned(),
            program: program.and_then(|program| {
                expected.check(program.result())?;
                Ok(program)
            }),
        }
    }

    /// Compiles and type-checks a CEL expression with the variables of this scope. Any result type is accepted.
    pub fn check(&self, text: &str) -> Result<Program, CompileError> {
        self.check_with(text, &self.1)
    }

    fn check_with(&self, text: &str, variables: &VariableTypes) -> Result<Program, CompileError> {
        // Declare only the variables whose names occur in the expression. A policy can have thousands of variables and
        // thousands of expressions, so declaring every variable for every expression would take quadratic time.
        let identifiers =
            text.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
        let identifiers: BTreeSet<&str> = identifiers.collect();
        let referenced = identifiers
            .into_iter()
            .filter_map(|word| variables.0.get(word));
        let all = self.0.iter().chain(referenced);
        let all: Vec<(&str, Type)> = all.map(|(name, of)| (name.as_str(), of.clone())).collect();
        Program::compile(text, &ANY, &all)
    }
}

/// The CEL types of an admission policy's `spec.variables`. Each variable's name maps to its qualified name
/// (`variables.<name>`) and its type. With this cache, a variable is compiled once, and not again for every expression
/// that can refer to it.
#[derive(Default)]
pub(crate) struct VariableTypes(BTreeMap<String, (String, Type)>);

impl VariableTypes {
    /// Adds a variable. Its expression can reference the variables that were added earlier.
    pub fn add(&mut self, declarations: Declarations, variable: &serde_json::Value) {
        let source = |field: &str| variable[field].as_str().unwrap_or_default();
        let program = Scope::new(declarations).check_with(source("expression"), self);
        let result = program.map_or(Type::Dyn, |program| program.result().clone());
        let name = source("name");
        self.0
            .insert(name.to_owned(), (format!("variables.{name}"), result));
    }
}

/// Checks that an admission expression compiles and has the expected result type. It may refer to the policy variables
/// in `variables`. Errors in those variables' own expressions are not reported here.
pub(crate) fn compile(
    text: &str,
    declarations: Declarations,
    variables: &VariableTypes,
    expected: ExpectedType,
) -> Result<(), InvalidExpression> {
    let program = Scope::new(declarations).check_with(text, variables)?;
    expected.check(program.result())
}

fn object(fields: Vec<(&str, Shape)>) -> Shape {
    let fields = fields.into_iter().map(|(name, shape)| {
        let name = name.to_owned();
        let shape = Arc::new(shape);
        (name.clone(), Field { name, shape })
    });
    Shape::of(ShapeKind::Object(fields.collect::<BTreeMap<_, _>>()))
}

fn text() -> Shape {
    Shape::of(ShapeKind::String)
}

fn list(of: Shape) -> Shape {
    Shape::of(ShapeKind::List(Arc::new(of), ListSemantics::Atomic))
}

fn map(of: Shape) -> Shape {
    Shape::of(ShapeKind::Map(Arc::new(of)))
}

/// The CEL type of `request`: an AdmissionRequest without `object` and `oldObject`.
static REQUEST: LazyLock<Arc<Shape>> = LazyLock::new(|| {
    let named = |last: &str| object(vec![("group", text()), ("version", text()), (last, text())]);
    let user = object(vec![
        ("username", text()),
        ("uid", text()),
        ("groups", list(text())),
        ("extra", map(list(text()))),
    ]);
    Arc::new(object(vec![
        ("kind", named("kind")),
        ("resource", named("resource")),
        ("subResource", text()),
        ("requestKind", named("kind")),
        ("requestResource", named("resource")),
        ("requestSubResource", text()),
        ("name", text()),
        ("namespace", text()),
        ("operation", text()),
        ("userInfo", user),
        ("dryRun", Shape::of(ShapeKind::Bool)),
        ("options", Shape::of(ShapeKind::Any)),
    ]))
});

static NAMESPACE: LazyLock<Arc<Shape>> = LazyLock::new(|| {
    let time = || Shape::of(ShapeKind::Any);
    let metadata = object(vec![
        ("name", text()),
        ("generateName", text()),
        ("namespace", text()),
        ("labels", map(text())),
        ("annotations", map(text())),
        ("uid", text()),
        ("creationTimestamp", time()),
        ("deletionGracePeriodSeconds", Shape::of(ShapeKind::Int)),
        ("deletionTimestamp", time()),
        ("generation", Shape::of(ShapeKind::Int)),
        ("resourceVersion", text()),
        ("finalizers", list(text())),
    ]);
    let condition = object(vec![
        ("status", text()),
        ("type", text()),
        ("lastTransitionTime", time()),
        ("message", text()),
        ("reason", text()),
    ]);
    Arc::new(object(vec![
        ("metadata", metadata),
        ("spec", object(vec![("finalizers", list(text()))])),
        (
            "status",
            object(vec![("conditions", list(condition)), ("phase", text())]),
        ),
    ]))
});
