//! Expressions about requests: which variables they know, and what they may result in.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use trireme_cel::{ANY, Field, Form, Merge, Program, Shape, Type};

/// What an expression knows beside the variables that all know.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Known {
    pub params: bool,
    pub authorizer: bool,
    /// It can make parts of objects and steps of patches.
    pub makes: bool,
}

/// What an expression has to result in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    Bool,
    Text,
    TextOrNull,
    Object,
    Patch,
    Anything,
}

impl Wanted {
    fn check(self, found: &Type) -> Result<(), String> {
        let step = Type::Named("JSONPatch");
        let (wanted, fits) = match self {
            Wanted::Bool => ("bool", *found == Type::Bool),
            Wanted::Text => ("string", *found == Type::Text),
            Wanted::TextOrNull => (
                "one of [string null_type]",
                matches!(found, Type::Text | Type::Null),
            ),
            Wanted::Object => ("Object", *found == Type::Named("Object")),
            // A patch without steps says nothing of their type.
            Wanted::Patch => (
                "list(JSONPatch)",
                matches!(found, Type::List(of) if **of == step || **of == Type::Dyn),
            ),
            Wanted::Anything => ("anything", true),
        };
        match fits {
            true => Ok(()),
            false => Err(format!("must evaluate to {wanted} but got {found}")),
        }
    }
}

/// An expression as it was written, and what came of reading it.
#[derive(Debug)]
pub(super) struct Expression {
    pub text: String,
    pub program: Result<Program, String>,
}

/// A name for what an expression results in: `variables.name`.
#[derive(Debug)]
pub(super) struct Variable {
    pub name: String,
    pub expression: Expression,
}

/// The variables of an expression, with their types.
pub(super) struct Scope(Vec<(String, Type)>, VariableTypes);

impl Scope {
    pub fn new(known: Known) -> Scope {
        Scope::typed(known, Type::Dyn, Type::Dyn)
    }

    /// One in which more is known of the objects.
    pub fn typed(known: Known, object: Type, params: Type) -> Scope {
        let mut all = vec![
            ("object", object.clone()),
            ("oldObject", object),
            ("request", REQUEST.type_of()),
            ("namespaceObject", NAMESPACE.type_of()),
        ];
        if known.params {
            all.push(("params", params));
        }
        if known.authorizer {
            let asked = "kubernetes.authorization.ResourceCheck";
            all.push((
                "authorizer",
                Type::Named("kubernetes.authorization.Authorizer"),
            ));
            all.push(("authorizer.requestResource", Type::Named(asked)));
        }
        if known.makes {
            for name in ["Object", "JSONPatch"] {
                all.push((name, Type::Meta(Arc::new(Type::Named(name)))));
            }
        }
        let owned = all.into_iter().map(|(name, of)| (name.to_owned(), of));
        Scope(owned.collect(), VariableTypes::default())
    }

    /// Reads variables, each of which knows those before it, and knows them from now on.
    pub fn add(&mut self, variables: &[serde_json::Value]) -> Vec<Variable> {
        let mut read = Vec::new();
        for variable in variables {
            let written = |field: &str| variable[field].as_str().unwrap_or_default();
            let name = format!("variables.{}", written("name"));
            let expression = self.read(written("expression"), Wanted::Anything);
            let result = match &expression.program {
                Ok(program) => program.result().clone(),
                Err(_) => Type::Dyn,
            };
            self.1
                .0
                .insert(written("name").to_owned(), (name.clone(), result));
            read.push(Variable { name, expression });
        }
        read
    }

    pub fn read(&self, text: &str, wanted: Wanted) -> Expression {
        let program = self
            .check(text)
            .map_err(|why| format!("compilation failed: {why}"));
        Expression {
            text: text.trim().to_owned(),
            program: program.and_then(|program| {
                wanted.check(program.result())?;
                Ok(program)
            }),
        }
    }

    /// Reads an expression that may result in anything.
    pub fn check(&self, text: &str) -> Result<Program, String> {
        self.check_with(text, &self.1)
    }

    fn check_with(&self, text: &str, variables: &VariableTypes) -> Result<Program, String> {
        // Only the variables that the text may name: a policy can have thousands, and as many expressions.
        let words = text.split(|it: char| !it.is_ascii_alphanumeric() && it != '_');
        let words: BTreeSet<&str> = words.collect();
        let named = words.into_iter().filter_map(|word| variables.0.get(word));
        let all = self.0.iter().chain(named);
        let all: Vec<(&str, Type)> = all.map(|(name, of)| (name.as_str(), of.clone())).collect();
        Program::compile(text, &ANY, &all).map_err(|error| error.to_string())
    }
}

/// The qualified names and types of a policy's variables, by name, so that each is compiled once and not for every
/// expression that can use it.
#[derive(Default)]
pub(crate) struct VariableTypes(BTreeMap<String, (String, Type)>);

impl VariableTypes {
    /// Adds a variable, which can use those before it.
    pub fn add(&mut self, known: Known, variable: &serde_json::Value) {
        let written = |field: &str| variable[field].as_str().unwrap_or_default();
        let program = Scope::new(known).check_with(written("expression"), self);
        let result = program.map_or(Type::Dyn, |program| program.result().clone());
        let name = written("name");
        self.0
            .insert(name.to_owned(), (format!("variables.{name}"), result));
    }
}

/// What is wrong with an expression, where `variables` are known to it. Those are judged by themselves.
pub(crate) fn compile(
    text: &str,
    known: Known,
    variables: &VariableTypes,
    wanted: Wanted,
) -> Result<(), String> {
    let program = Scope::new(known).check_with(text, variables);
    wanted.check(
        program
            .map_err(|why| format!("compilation failed: {why}"))?
            .result(),
    )
}

fn object(fields: Vec<(&str, Shape)>) -> Shape {
    let fields = fields.into_iter().map(|(name, shape)| {
        let (name, shape) = (name.to_owned(), Arc::new(shape));
        (name.clone(), Field { name, shape })
    });
    Shape::of(Form::Object(fields.collect::<BTreeMap<_, _>>()))
}

fn text() -> Shape {
    Shape::of(Form::Text)
}

fn list(of: Shape) -> Shape {
    Shape::of(Form::List(Arc::new(of), Merge::Whole))
}

fn map(of: Shape) -> Shape {
    Shape::of(Form::Map(Arc::new(of)))
}

/// An AdmissionRequest without its objects.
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
        ("dryRun", Shape::of(Form::Bool)),
        ("options", Shape::of(Form::Any)),
    ]))
});

static NAMESPACE: LazyLock<Arc<Shape>> = LazyLock::new(|| {
    let time = || Shape::of(Form::Any);
    let metadata = object(vec![
        ("name", text()),
        ("generateName", text()),
        ("namespace", text()),
        ("labels", map(text())),
        ("annotations", map(text())),
        ("uid", text()),
        ("creationTimestamp", time()),
        ("deletionGracePeriodSeconds", Shape::of(Form::Int)),
        ("deletionTimestamp", time()),
        ("generation", Shape::of(Form::Int)),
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
