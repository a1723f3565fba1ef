//! Finds out the types of an expression, and which functions its calls mean.

use std::sync::Arc;

use trireme_re2 as pattern;

use super::Problem;
use super::expression::{Call, Constant, Expression, Fold, Node};
use super::functions::{self, LETTERS, Overload};
use super::library;
use super::meter::{Fault, Meter};
use super::types::{Findings, Type};
use super::value::Value;

/// Names of types, and what `type(x)` calls them.
static TYPES: [(&str, &str); 19] = [
    ("bool", "bool"),
    ("bytes", "bytes"),
    ("double", "double"),
    ("google.protobuf.Duration", "duration"),
    ("google.protobuf.Timestamp", "timestamp"),
    ("int", "int"),
    ("kubernetes.NamedFormat", "kubernetes.NamedFormat"),
    ("kubernetes.Quantity", "kubernetes.Quantity"),
    ("kubernetes.Semver", "kubernetes.Semver"),
    ("kubernetes.URL", "kubernetes.URL"),
    ("list", "list(A)"),
    ("map", "map(A,B)"),
    ("net.CIDR", "net.CIDR"),
    ("net.IP", "net.IP"),
    ("null_type", "null"),
    ("optional_type", "optional(A)"),
    ("string", "string"),
    ("type", "type(A)"),
    ("uint", "uint"),
];

/// A step of a JSON patch, which has fields of its own.
pub const STEP: &str = "JSONPatch";

/// The name of a type, if it is one.
pub fn type_name(name: &str) -> Option<&'static str> {
    let found = TYPES.iter().find(|(known, _)| *known == name);
    found.map(|(known, _)| *known)
}

/// The types of all parts, by the numbers of the expressions.
pub type Types = Vec<Type>;

/// Checks an expression in which these names have these types. Its calls are told what they call.
pub fn check(root: &mut Expression, variables: &[(&str, Type)]) -> Result<Types, Vec<Problem>> {
    let mut size = 0;
    root.visit(&mut |part| size = size.max(part.id as usize + 1));
    let names = variables
        .iter()
        .map(|(name, of)| ((*name).to_owned(), of.clone()));
    let mut checker = Checker {
        names: names.collect(),
        types: vec![Type::Dyn; size],
        findings: Findings::new(size),
        // What a variable leaves open has the first numbers.
        open: LETTERS,
        problems: Vec::new(),
    };
    checker.check(root);
    let findings = checker.findings;
    let types = checker.types.iter();
    let types = types.map(|of| findings.resolve(of, true)).collect();
    if findings.is_exhausted() {
        let limit = Findings::max_steps(size);
        let why =
            format!("expression is too complex: type checking exceeds the limit of {limit} steps");
        return Err(vec![Problem::new(0, why)]);
    }
    if !checker.problems.is_empty() {
        return Err(checker.problems);
    }
    Ok(types)
}

struct Checker {
    names: Vec<(String, Type)>,
    types: Types,
    findings: Findings,
    /// The next number for an open type.
    open: u32,
    problems: Vec<Problem>,
}

impl Checker {
    fn problem(&mut self, at: usize, why: String) -> Type {
        self.problems.push(Problem::new(at, why));
        Type::Fault
    }

    fn unknown(&mut self, at: usize, name: &str) -> Type {
        let why = format!("undeclared reference to '{name}' (in container '')");
        self.problem(at, why)
    }

    /// A type that nothing is known of yet.
    fn fresh(&mut self) -> Type {
        self.open += 1;
        Type::Open(self.open - 1)
    }

    fn check(&mut self, of: &mut Expression) -> Type {
        let at = of.at;
        let found = self.named(of);
        let found = match (found, &mut of.node) {
            (Some(found), _) => found,
            (None, Node::Constant(constant)) => match constant {
                Constant::Null => Type::Null,
                Constant::Bool(_) => Type::Bool,
                Constant::Int(_) => Type::Int,
                Constant::Uint(_) => Type::Uint,
                Constant::Double(_) => Type::Double,
                Constant::Text(_) => Type::Text,
                Constant::Bytes(_) => Type::Bytes,
            },
            (None, Node::Name(name)) => {
                let name = name.clone();
                self.unknown(at, &name)
            }
            (None, Node::Message { name, fields }) => self.message(at, name, fields),
            (None, Node::Field { of, name, asks }) => {
                let within = self.check(of);
                let field = self.field(at, &within, name, false);
                if *asks { Type::Bool } else { field }
            }
            (None, Node::Call(call)) => self.call(at, call),
            (None, Node::List(items)) => {
                let mut all = None;
                for (item, maybe) in items {
                    let found = self.check(item);
                    let found = self.maybe(item.at, found, *maybe);
                    all = Some(self.join(item.at, all, found));
                }
                Type::list(all.unwrap_or_else(|| self.fresh()))
            }
            (None, Node::Map(entries)) => {
                let (mut keys, mut values) = (None, None);
                for (key, value, maybe) in entries {
                    let found = self.check(key);
                    keys = Some(self.join(key.at, keys, found));
                    let found = self.check(value);
                    let found = self.maybe(value.at, found, *maybe);
                    values = Some(self.join(value.at, values, found));
                }
                let keys = keys.unwrap_or_else(|| self.fresh());
                Type::map(keys, values.unwrap_or_else(|| self.fresh()))
            }
            (None, Node::Fold(fold)) => self.fold(fold),
        };
        // Resolving charges the type's size, before anything compares or prints it.
        self.findings.resolve(&found, false);
        if self.findings.is_exhausted() {
            return Type::Fault;
        }
        self.types[of.id as usize] = found.clone();
        found
    }

    /// The type of a name, also of one with dots. Such a one becomes a plain name.
    fn named(&mut self, of: &mut Expression) -> Option<Type> {
        let name = of.qualified()?;
        let variable = self.names.iter().rev().find(|(known, _)| *known == name);
        if let Some((_, found)) = variable {
            let found = found.clone();
            of.node = Node::Name(name);
            return Some(found);
        }
        let (_, written) = TYPES.iter().find(|(known, _)| *known == name)?;
        of.node = Node::Name(name);
        Some(Type::Meta(Arc::new(
            Type::read(written).with(&|_| Type::Dyn),
        )))
    }

    /// Something that is made of fields. Where that can be done, its name is known as that of a type.
    fn message(
        &mut self,
        at: usize,
        name: &str,
        fields: &mut [(String, Expression, bool)],
    ) -> Type {
        let root = name.split('.').next().unwrap_or_default();
        let known = self.names.iter().rev().find(|(known, _)| known == root);
        let made = match known {
            Some((_, Type::Meta(made))) if name == root => (**made).clone(),
            Some((_, Type::Meta(_))) => Type::Dyn,
            _ => return self.unknown(at, name),
        };
        for (field, value, maybe) in fields {
            let found = self.check(value);
            let found = self.maybe(value.at, found, *maybe);
            match (name, field.as_str()) {
                (STEP, "op" | "path" | "from") => self.expect(value.at, &Type::Text, &found),
                (STEP, "value") => {}
                (STEP, other) => {
                    self.problem(value.at, format!("undefined field '{other}'"));
                }
                _ => self.placed(value, &format!("{name}.{field}")),
            }
        }
        made
    }

    /// What is made for a field is named as the field is.
    fn placed(&mut self, of: &Expression, wanted: &str) {
        match &of.node {
            Node::Message { name, .. } if name != wanted => {
                let why = format!(
                    "unexpected type name \"{name}\", expected \"{wanted}\", which matches field name path from root Object type"
                );
                self.problem(of.at, why);
            }
            Node::List(items) => {
                for (item, _) in items {
                    self.placed(item, wanted);
                }
            }
            Node::Call(call) if call.name == "_?_:_" => {
                for chosen in call.arguments.iter().skip(1) {
                    self.placed(chosen, wanted);
                }
            }
            _ => {}
        }
    }

    /// What an item is worth that is left out when it is not there.
    fn maybe(&mut self, at: usize, found: Type, maybe: bool) -> Type {
        if !maybe {
            return found;
        }
        match found.unwrapped() {
            (inner, true) => inner.clone(),
            (Type::Dyn | Type::Fault, _) => found,
            _ => {
                let why = format!("expected type 'optional_type({found})' but found '{found}'");
                self.problem(at, why)
            }
        }
    }

    /// The type that items have in common.
    fn join(&mut self, at: usize, all: Option<Type>, found: Type) -> Type {
        let Some(all) = all else {
            return found;
        };
        match self.findings.join(&all, &found) {
            Some(joined) => joined,
            None => {
                let (all, found) = (self.shown(&all), self.shown(&found));
                self.problem(at, format!("expected type '{all}' but found '{found}'"))
            }
        }
    }

    fn shown(&self, of: &Type) -> Type {
        self.findings.resolve(of, true)
    }

    /// The type of a field of something.
    fn field(&mut self, at: usize, within: &Type, name: &str, maybe: bool) -> Type {
        let within = self.findings.resolve(within, false);
        let (target, optional) = within.unwrapped();
        let found = match target {
            Type::Map(_, value) => (**value).clone(),
            Type::Object(shape) => match shape.field(name) {
                Some(field) => field.shape.type_of(),
                None => self.problem(at, format!("undefined field '{name}'")),
            },
            Type::Open(_) => {
                self.findings.fits(&Type::Dyn, target);
                Type::Dyn
            }
            Type::Dyn | Type::Fault => Type::Dyn,
            _ => {
                self.problem(
                    at,
                    format!("type '{target}' does not support field selection"),
                );
                Type::Dyn
            }
        };
        if optional || maybe {
            Type::optional(found)
        } else {
            found
        }
    }

    fn call(&mut self, at: usize, call: &mut Call) -> Type {
        if let ("_?._", [of, name]) = (call.name.as_str(), call.arguments.as_mut_slice()) {
            let within = self.check(of);
            self.check(name);
            let Node::Constant(Constant::Text(name)) = &name.node else {
                return Type::Fault;
            };
            call.overloads = functions::named("_?._").iter().collect();
            return self.field(at, &within, name, true);
        }
        let mut given: Vec<Type> = Vec::new();
        for argument in &mut call.arguments {
            given.push(match &mut argument.node {
                // The one list whose items may be of several types.
                Node::List(items) if call.name == "format" => {
                    for (item, _) in items {
                        self.check(item);
                    }
                    self.types[argument.id as usize] = Type::list(Type::Dyn);
                    Type::list(Type::Dyn)
                }
                _ => self.check(argument),
            });
        }
        if let Some(target) = &mut call.target {
            // `ip.isCanonical(x)` is one name, and no function of `ip`.
            let name = target
                .qualified()
                .map(|prefix| format!("{prefix}.{}", call.name));
            match name.filter(|name| !functions::named(name).is_empty()) {
                Some(name) => {
                    call.name = name;
                    call.target = None;
                }
                None => given.insert(0, self.check(target)),
            }
        }
        let overloads = functions::named(&call.name);
        if overloads.is_empty() {
            return self.unknown(at, &call.name);
        }
        if matches!(call.name.as_str(), "_&&_" | "_||_") {
            for (argument, found) in call.arguments.iter().zip(&given) {
                self.expect(argument.at, &Type::Bool, found);
            }
            call.overloads = overloads.iter().collect();
            return Type::Bool;
        }
        let found = self.resolve(at, call, overloads, &given);
        self.constants(call);
        found
    }

    /// Finds the overloads that take these types.
    fn resolve(
        &mut self,
        at: usize,
        call: &mut Call,
        overloads: &'static [Overload],
        given: &[Type],
    ) -> Type {
        let member = call.target.is_some();
        let mut result: Option<Type> = None;
        for overload in overloads
            .iter()
            .filter(|overload| overload.member == member)
        {
            let base = self.open;
            self.open += LETTERS;
            let open = |number: u32| Type::Open(base + number);
            let wanted: Vec<Type> = overload.arguments.iter().map(|it| it.with(&open)).collect();
            if !self.findings.all_fit(given, &wanted) {
                continue;
            }
            call.overloads.push(overload);
            let found = self.findings.resolve(&overload.result.with(&open), false);
            result = Some(match result {
                None => found,
                Some(known) if known == found => known,
                Some(_) => Type::Dyn,
            });
        }
        if let Some(result) = result {
            return result;
        }
        let shown: Vec<String> = given.iter().map(|it| self.shown(it).to_string()).collect();
        let signature = match shown.split_first() {
            Some((target, rest)) if member => format!("{target}.({})", rest.join(", ")),
            _ => format!("({})", shown.join(", ")),
        };
        let name = &call.name;
        let why = format!("found no matching overload for '{name}' applied to '{signature}'");
        self.problem(at, why)
    }

    /// Looks at what is written in the expression itself: patterns, times, numbers and templates that cannot be read are told now.
    fn constants(&mut self, call: &mut Call) {
        let texts: Vec<(usize, Option<String>)> = call
            .target
            .as_deref()
            .into_iter()
            .chain(&call.arguments)
            .map(|part| match &part.node {
                Node::Constant(Constant::Text(text)) => (part.at, Some(text.clone())),
                _ => (part.at, None),
            })
            .collect();
        match (call.name.as_str(), texts.as_slice()) {
            ("matches" | "find" | "findAll", [_, (at, Some(text)), ..]) => {
                match pattern::compile(text) {
                    Ok(compiled) => call.pattern = Some((compiled, pattern::Cost::of(text))),
                    Err(_) => {
                        self.problem(*at, format!("invalid {} argument", call.name));
                    }
                }
            }
            ("duration", [(at, Some(text))])
                if trireme_formats::time::go_duration(text).is_none() =>
            {
                self.problem(*at, "invalid duration argument".to_owned());
            }
            ("timestamp", [(at, Some(text))]) if trireme_formats::time::moment(text).is_none() => {
                self.problem(*at, "invalid timestamp argument".to_owned());
            }
            ("format", [(at, Some(template)), _]) => {
                if let Some(Node::List(items)) = call.arguments.first().map(|it| &it.node) {
                    let types = items
                        .iter()
                        .map(|(item, _)| self.shown(&self.types[item.id as usize]));
                    let found = library::unfit_template(template, &types.collect::<Vec<_>>());
                    self.tell(*at, found);
                }
            }
            ("bool" | "double" | "int" | "string" | "uint", [(at, _)]) => {
                let value = match call.arguments.first().map(|it| &it.node) {
                    Some(Node::Constant(Constant::Text(text))) => Value::text(text.as_str()),
                    Some(Node::Constant(Constant::Bytes(bytes))) => Value::Bytes(bytes[..].into()),
                    _ => return,
                };
                if let Some(overload) = call.overloads.first() {
                    let found = (overload.run)(call, vec![value], &Meter::new(u64::MAX));
                    self.tell(*at, found.map(drop));
                }
            }
            _ => {}
        }
    }

    fn tell(&mut self, at: usize, found: Result<(), Fault>) {
        if let Err(Fault::Error(why)) = found {
            self.problem(at, why);
        }
    }

    fn fold(&mut self, fold: &mut Fold) -> Type {
        let range = self.check(&mut fold.range);
        let first = self.check(&mut fold.first);
        let range = self.findings.resolve(&range, false);
        let depth = self.names.len();
        self.names.push((fold.sum.clone(), first.clone()));
        let (item, value) = match &range {
            Type::List(of) if fold.value.is_some() => (Type::Int, (**of).clone()),
            Type::List(of) => ((**of).clone(), Type::Dyn),
            Type::Map(key, value) => ((**key).clone(), (**value).clone()),
            Type::Dyn | Type::Fault | Type::Open(_) => {
                self.findings.fits(&Type::Dyn, &range);
                (Type::Dyn, Type::Dyn)
            }
            _ => {
                let why = format!(
                    "expression of type '{range}' cannot be range of a comprehension (must be list, map, or dynamic)"
                );
                (self.problem(fold.range.at, why), Type::Fault)
            }
        };
        self.names.push((fold.item.clone(), item));
        if let Some(name) = &fold.value {
            self.names.push((name.clone(), value));
        }
        let goes_on = self.check(&mut fold.goes_on);
        self.expect(fold.goes_on.at, &Type::Bool, &goes_on);
        let step = self.check(&mut fold.step);
        self.expect(fold.step.at, &first, &step);
        self.names.truncate(depth + 1);
        let result = self.check(&mut fold.result);
        self.names.truncate(depth);
        self.findings.resolve(&result, false)
    }

    fn expect(&mut self, at: usize, wanted: &Type, found: &Type) {
        if !self.findings.fits(wanted, found) {
            let (wanted, found) = (self.shown(wanted), self.shown(found));
            self.problem(at, format!("expected type '{wanted}' but found '{found}'"));
        }
    }
}
