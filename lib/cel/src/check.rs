//! CEL type checker: infers the type of each expression and resolves function overloads.

use std::sync::Arc;

use trireme_re2 as pattern;

use super::Issue;
use super::expression::{Call, Comprehension, Constant, Expression, Node};
use super::functions::{self, MAX_TYPE_PARAMS, Overload};
use super::library;
use super::meter::{EvalError, Meter};
use super::types::{Substitutions, Type};
use super::value::Value;

/// The identifiers that name a type in a CEL expression, such as `int`. Each is paired with that type, written in the
/// notation that `Type::parse` accepts.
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

/// Name of the `JSONPatch` type, whose fields are fixed.
pub const JSON_PATCH_TYPE: &str = "JSONPatch";

/// If `name` is the name of a CEL type, such as `int`, returns it as a `&'static str`.
pub fn type_name(name: &str) -> Option<&'static str> {
    let found = TYPES.iter().find(|(known, _)| *known == name);
    found.map(|(known, _)| *known)
}

/// The type of each subexpression, indexed by expression ID.
pub type Types = Vec<Type>;

/// Type-checks an expression against the declared variables, and records the matching overloads in each call node.
pub fn check(root: &mut Expression, variables: &[(&str, Type)]) -> Result<Types, Vec<Issue>> {
    let mut size = 0;
    root.visit(&mut |part| size = size.max(part.id as usize + 1));
    let names = variables
        .iter()
        .map(|(name, of)| ((*name).to_owned(), of.clone()));
    let mut checker = Checker {
        names: names.collect(),
        types: vec![Type::Dyn; size],
        substitutions: Substitutions::new(size),
        // Type parameter IDs below `MAX_TYPE_PARAMS` are reserved for use in the types of the declared variables, so
        // newly allocated IDs start there.
        next_type_param: MAX_TYPE_PARAMS,
        issues: Vec::new(),
    };
    checker.check(root);
    let substitutions = checker.substitutions;
    let types = checker.types.iter();
    let types = types.map(|of| substitutions.resolve(of, true)).collect();
    if substitutions.is_exhausted() {
        let limit = Substitutions::max_steps(size);
        let message =
            format!("expression is too complex: type checking exceeds the limit of {limit} steps");
        return Err(vec![Issue::new(0, message)]);
    }
    if !checker.issues.is_empty() {
        return Err(checker.issues);
    }
    Ok(types)
}

struct Checker {
    names: Vec<(String, Type)>,
    types: Types,
    substitutions: Substitutions,
    /// ID of the next type parameter to allocate.
    next_type_param: u32,
    issues: Vec<Issue>,
}

impl Checker {
    fn report(&mut self, offset: usize, message: String) -> Type {
        self.issues.push(Issue::new(offset, message));
        Type::Error
    }

    fn report_undeclared(&mut self, offset: usize, name: &str) -> Type {
        let message = format!("undeclared reference to '{name}' (in container '')");
        self.report(offset, message)
    }

    /// Allocates a new, unbound type parameter.
    fn new_type_param(&mut self) -> Type {
        self.next_type_param += 1;
        Type::Param(self.next_type_param - 1)
    }

    fn check(&mut self, of: &mut Expression) -> Type {
        let offset = of.offset;
        let found = self.check_identifier(of);
        let found = match (found, &mut of.node) {
            (Some(found), _) => found,
            (None, Node::Constant(constant)) => match constant {
                Constant::Null => Type::Null,
                Constant::Bool(_) => Type::Bool,
                Constant::Int(_) => Type::Int,
                Constant::Uint(_) => Type::Uint,
                Constant::Double(_) => Type::Double,
                Constant::String(_) => Type::String,
                Constant::Bytes(_) => Type::Bytes,
            },
            (None, Node::Ident(name)) => {
                let name = name.clone();
                self.report_undeclared(offset, &name)
            }
            (None, Node::Message { name, fields }) => self.message(offset, name, fields),
            (
                None,
                Node::Field {
                    of,
                    name,
                    test_only,
                },
            ) => {
                let operand_type = self.check(of);
                let field = self.field(offset, &operand_type, name, false);
                if *test_only { Type::Bool } else { field }
            }
            (None, Node::Call(call)) => self.call(offset, call),
            (None, Node::List(items)) => {
                let mut all = None;
                for (item, is_optional) in items {
                    let found = self.check(item);
                    let found = self.unwrap_optional_item(item.offset, found, *is_optional);
                    all = Some(self.join(item.offset, all, found));
                }
                Type::list(all.unwrap_or_else(|| self.new_type_param()))
            }
            (None, Node::Map(entries)) => {
                let mut keys = None;
                let mut values = None;
                for (key, value, is_optional) in entries {
                    let found = self.check(key);
                    keys = Some(self.join(key.offset, keys, found));
                    let found = self.check(value);
                    let found = self.unwrap_optional_item(value.offset, found, *is_optional);
                    values = Some(self.join(value.offset, values, found));
                }
                let keys = keys.unwrap_or_else(|| self.new_type_param());
                Type::map(keys, values.unwrap_or_else(|| self.new_type_param()))
            }
            (None, Node::Comprehension(fold)) => self.check_comprehension(fold),
        };

        // Type inference has a step limit, and resolving a type uses steps in proportion to the size of the type.
        // Resolve the type here, so that an oversized type exceeds the limit and is rejected before it is compared or
        // printed.
        self.substitutions.resolve(&found, false);
        if self.substitutions.is_exhausted() {
            return Type::Error;
        }
        self.types[of.id as usize] = found.clone();
        found
    }

    /// Returns the type of a simple or qualified identifier. A qualified identifier such as `a.b` is parsed as field
    /// selections, so this method replaces those nodes with a single identifier node.
    fn check_identifier(&mut self, of: &mut Expression) -> Option<Type> {
        let name = of.qualified()?;
        let variable = self.names.iter().rev().find(|(known, _)| *known == name);
        if let Some((_, found)) = variable {
            let found = found.clone();
            of.node = Node::Ident(name);
            return Some(found);
        }
        let (_, type_syntax) = TYPES.iter().find(|(known, _)| *known == name)?;
        of.node = Node::Ident(name);
        Some(Type::Meta(Arc::new(
            Type::parse(type_syntax).substitute(&|_| Type::Dyn),
        )))
    }

    /// Type-checks a CEL message literal such as `Object.spec{replicas: 1}`. The part of the type name before the first
    /// dot (`Object`) must be declared as a type.
    fn message(
        &mut self,
        offset: usize,
        name: &str,
        fields: &mut [(String, Expression, bool)],
    ) -> Type {
        let root = name.split('.').next().unwrap_or_default();
        let known = self.names.iter().rev().find(|(known, _)| known == root);
        let message_type = match known {
            Some((_, Type::Meta(message_type))) if name == root => (**message_type).clone(),
            Some((_, Type::Meta(_))) => Type::Dyn,
            _ => return self.report_undeclared(offset, name),
        };
        for (field, value, is_optional) in fields {
            let found = self.check(value);
            let found = self.unwrap_optional_item(value.offset, found, *is_optional);
            match (name, field.as_str()) {
                (JSON_PATCH_TYPE, "op" | "path" | "from") => {
                    self.expect(value.offset, &Type::String, &found)
                }
                (JSON_PATCH_TYPE, "value") => {}
                (JSON_PATCH_TYPE, other) => {
                    self.report(value.offset, format!("undefined field '{other}'"));
                }
                _ => self.check_nested_type_name(value, &format!("{name}.{field}")),
            }
        }
        message_type
    }

    /// Checks that the type name of a nested message literal matches the path of the field that it initializes.
    fn check_nested_type_name(&mut self, of: &Expression, expected: &str) {
        match &of.node {
            Node::Message { name, .. } if name != expected => {
                let message = format!(
                    "unexpected type name \"{name}\", expected \"{expected}\", which matches field name path from root Object type"
                );
                self.report(of.offset, message);
            }
            Node::List(items) => {
                for (item, _) in items {
                    self.check_nested_type_name(item, expected);
                }
            }
            Node::Call(call) if call.name == "_?_:_" => {
                for branch in call.arguments.iter().skip(1) {
                    self.check_nested_type_name(branch, expected);
                }
            }
            _ => {}
        }
    }

    /// Returns the type that an item adds to a list or map literal. For an item that is marked with `?`, this is the
    /// type inside the optional.
    fn unwrap_optional_item(&mut self, offset: usize, found: Type, is_optional: bool) -> Type {
        if !is_optional {
            return found;
        }
        match found.unwrapped() {
            (inner, true) => inner.clone(),
            (Type::Dyn | Type::Error, _) => found,
            _ => {
                let message = format!("expected type 'optional_type({found})' but found '{found}'");
                self.report(offset, message)
            }
        }
    }

    /// Infers the element type of a list or map literal, one item at a time. Returns the common type of the previous
    /// items (`all`) and the next item (`found`).
    fn join(&mut self, offset: usize, all: Option<Type>, found: Type) -> Type {
        let Some(all) = all else {
            return found;
        };
        match self.substitutions.join(&all, &found) {
            Some(joined) => joined,
            None => {
                let all = self.display_type(&all);
                let found = self.display_type(&found);
                self.report(offset, format!("expected type '{all}' but found '{found}'"))
            }
        }
    }

    fn display_type(&self, of: &Type) -> Type {
        self.substitutions.resolve(of, true)
    }

    /// Returns the type of a field selection.
    fn field(&mut self, offset: usize, operand_type: &Type, name: &str, is_optional: bool) -> Type {
        let operand_type = self.substitutions.resolve(operand_type, false);
        let (target, optional) = operand_type.unwrapped();
        let found = match target {
            Type::Map(_, value) => (**value).clone(),
            Type::Object(shape) => match shape.field(name) {
                Some(field) => field.shape.type_of(),
                None => self.report(offset, format!("undefined field '{name}'")),
            },
            Type::Param(_) => {
                self.substitutions.is_assignable(&Type::Dyn, target);
                Type::Dyn
            }
            Type::Dyn | Type::Error => Type::Dyn,
            _ => {
                self.report(
                    offset,
                    format!("type '{target}' does not support field selection"),
                );
                Type::Dyn
            }
        };
        if optional || is_optional {
            Type::optional(found)
        } else {
            found
        }
    }

    fn call(&mut self, offset: usize, call: &mut Call) -> Type {
        if call.name == "_?._"
            && let [of, name] = call.arguments.as_mut_slice()
        {
            let operand_type = self.check(of);
            self.check(name);
            let Node::Constant(Constant::String(name)) = &name.node else {
                return Type::Error;
            };
            call.overloads = functions::overloads_of("_?._").iter().collect();
            return self.field(offset, &operand_type, name, true);
        }

        let mut arg_types: Vec<Type> = Vec::new();
        for argument in &mut call.arguments {
            arg_types.push(match &mut argument.node {
                // The items of a list literal must normally all have the same type. The argument list of the `format`
                // function is the only exception.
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
            // `ip.isCanonical(x)` is a namespaced function, not a method call on `ip`.
            let name = target
                .qualified()
                .map(|prefix| format!("{prefix}.{}", call.name));
            match name.filter(|name| !functions::overloads_of(name).is_empty()) {
                Some(name) => {
                    call.name = name;
                    call.target = None;
                }
                None => arg_types.insert(0, self.check(target)),
            }
        }

        let overloads = functions::overloads_of(&call.name);
        if overloads.is_empty() {
            return self.report_undeclared(offset, &call.name);
        }
        if matches!(call.name.as_str(), "_&&_" | "_||_") {
            for (argument, found) in call.arguments.iter().zip(&arg_types) {
                self.expect(argument.offset, &Type::Bool, found);
            }
            call.overloads = overloads.iter().collect();
            return Type::Bool;
        }

        let found = self.resolve_overloads(offset, call, overloads, &arg_types);
        self.validate_constant_arguments(call);
        found
    }

    /// Selects the overloads that accept the argument types, and returns the result type.
    fn resolve_overloads(
        &mut self,
        offset: usize,
        call: &mut Call,
        overloads: &'static [Overload],
        arg_types: &[Type],
    ) -> Type {
        let member = call.target.is_some();
        let mut result: Option<Type> = None;
        for overload in overloads
            .iter()
            .filter(|overload| overload.member == member)
        {
            let base = self.next_type_param;
            self.next_type_param += MAX_TYPE_PARAMS;
            let open = |number: u32| Type::Param(base + number);
            let expected: Vec<Type> = overload
                .arguments
                .iter()
                .map(|parameter| parameter.substitute(&open))
                .collect();
            if !self.substitutions.all_assignable(arg_types, &expected) {
                continue;
            }
            call.overloads.push(overload);
            let found = self
                .substitutions
                .resolve(&overload.result.substitute(&open), false);
            result = Some(match result {
                None => found,
                Some(known) if known == found => known,
                Some(_) => Type::Dyn,
            });
        }

        if let Some(result) = result {
            return result;
        }
        let type_names: Vec<String> = arg_types
            .iter()
            .map(|argument| self.display_type(argument).to_string())
            .collect();
        let signature = match type_names.split_first() {
            Some((target, rest)) if member => format!("{target}.({})", rest.join(", ")),
            _ => format!("({})", type_names.join(", ")),
        };
        let name = &call.name;
        let message = format!("found no matching overload for '{name}' applied to '{signature}'");
        self.report(offset, message)
    }

    /// Validates constant arguments, so that invalid regular expressions, timestamps, durations, numbers and format
    /// strings are compile errors.
    fn validate_constant_arguments(&mut self, call: &mut Call) {
        let texts: Vec<(usize, Option<String>)> = call
            .target
            .as_deref()
            .into_iter()
            .chain(&call.arguments)
            .map(|part| match &part.node {
                Node::Constant(Constant::String(text)) => (part.offset, Some(text.clone())),
                _ => (part.offset, None),
            })
            .collect();
        match (call.name.as_str(), texts.as_slice()) {
            ("matches" | "find" | "findAll", [_, (offset, Some(text)), ..]) => {
                match pattern::compile(text) {
                    Ok(compiled) => call.pattern = Some((compiled, pattern::Cost::of(text))),
                    Err(_) => {
                        self.report(*offset, format!("invalid {} argument", call.name));
                    }
                }
            }
            ("duration", [(offset, Some(text))])
                if trireme_formats::time::go_duration(text).is_none() =>
            {
                self.report(*offset, "invalid duration argument".to_owned());
            }
            ("timestamp", [(offset, Some(text))])
                if trireme_formats::time::date_time(text).is_none() =>
            {
                self.report(*offset, "invalid timestamp argument".to_owned());
            }
            ("format", [(offset, Some(template)), _]) => {
                if let Some(Node::List(items)) =
                    call.arguments.first().map(|argument| &argument.node)
                {
                    let types = items
                        .iter()
                        .map(|(item, _)| self.display_type(&self.types[item.id as usize]));
                    let found =
                        library::validate_format_string(template, &types.collect::<Vec<_>>());
                    self.report_if_error(*offset, found);
                }
            }
            ("bool" | "double" | "int" | "string" | "uint", [(offset, _)]) => {
                let value = match call.arguments.first().map(|argument| &argument.node) {
                    Some(Node::Constant(Constant::String(text))) => Value::text(text.as_str()),
                    Some(Node::Constant(Constant::Bytes(bytes))) => Value::Bytes(bytes[..].into()),
                    _ => return,
                };
                if let Some(overload) = call.overloads.first() {
                    let found = (overload.run)(call, vec![value], &Meter::new(u64::MAX));
                    self.report_if_error(*offset, found.map(drop));
                }
            }
            _ => {}
        }
    }

    fn report_if_error(&mut self, offset: usize, found: Result<(), EvalError>) {
        if let Err(EvalError::Error(message) | EvalError::NoSuchOverload(message)) = found {
            self.report(offset, message);
        }
    }

    fn check_comprehension(&mut self, fold: &mut Comprehension) -> Type {
        let range = self.check(&mut fold.range);
        let first = self.check(&mut fold.accu_init);
        let range = self.substitutions.resolve(&range, false);
        let depth = self.names.len();
        self.names.push((fold.accu_var.clone(), first.clone()));

        let (item, value) = match &range {
            Type::List(of) if fold.iter_var2.is_some() => (Type::Int, (**of).clone()),
            Type::List(of) => ((**of).clone(), Type::Dyn),
            Type::Map(key, value) => ((**key).clone(), (**value).clone()),
            Type::Dyn | Type::Error | Type::Param(_) => {
                self.substitutions.is_assignable(&Type::Dyn, &range);
                (Type::Dyn, Type::Dyn)
            }
            _ => {
                let message = format!(
                    "expression of type '{range}' cannot be range of a comprehension (must be list, map, or dynamic)"
                );
                (self.report(fold.range.offset, message), Type::Error)
            }
        };
        self.names.push((fold.iter_var.clone(), item));
        if let Some(name) = &fold.iter_var2 {
            self.names.push((name.clone(), value));
        }

        let condition = self.check(&mut fold.condition);
        self.expect(fold.condition.offset, &Type::Bool, &condition);
        let step = self.check(&mut fold.step);
        self.expect(fold.step.offset, &first, &step);
        self.names.truncate(depth + 1);

        let result = self.check(&mut fold.result);
        self.names.truncate(depth);
        self.substitutions.resolve(&result, false)
    }

    fn expect(&mut self, offset: usize, expected: &Type, found: &Type) {
        if !self.substitutions.is_assignable(expected, found) {
            let expected = self.display_type(expected);
            let found = self.display_type(found);
            self.report(
                offset,
                format!("expected type '{expected}' but found '{found}'"),
            );
        }
    }
}
