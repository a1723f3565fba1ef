//! CEL types: their notation, assignability and unification.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::shape::Shape;

/// The static type of an expression.
#[derive(Clone, Debug)]
pub enum Type {
    /// The dynamic type: every operation is allowed and checked at run time.
    Dyn,
    /// The type of an expression that failed type checking. It is assignable to every type, so that one error does not
    /// cause follow-up errors.
    Error,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    Bytes,
    Duration,
    Timestamp,
    List(Arc<Type>),
    Map(Arc<Type>, Arc<Type>),
    Optional(Arc<Type>),
    /// The type of a type value, such as `int` or the result of `type(x)`.
    Meta(Arc<Type>),
    /// An opaque type of a library, such as `net.IP`.
    Named(&'static str),
    /// An object with the fields of a schema.
    Object(Arc<Shape>),
    /// A type parameter, identified by its ID.
    Param(u32),
}

impl Type {
    pub fn list(of: Type) -> Type {
        Type::List(Arc::new(of))
    }

    pub fn map(key: Type, value: Type) -> Type {
        Type::Map(Arc::new(key), Arc::new(value))
    }

    pub fn optional(of: Type) -> Type {
        Type::Optional(Arc::new(of))
    }

    /// Parses a type in the notation that function signatures are declared in, such as `list(A)` or `map(string, dyn)`.
    /// A single capital letter is a type parameter.
    pub fn parse(text: &'static str) -> Type {
        let text = text.trim();
        if let Some((outer, inner)) = text.strip_suffix(')').and_then(|call| call.split_once('(')) {
            return match outer {
                "list" => Type::list(Type::parse(inner)),
                "optional" => Type::optional(Type::parse(inner)),
                "type" => Type::Meta(Arc::new(Type::parse(inner))),
                _ => {
                    let (key, value) = split_key_value(inner);
                    Type::map(Type::parse(key), Type::parse(value))
                }
            };
        }
        match text {
            "null" => Type::Null,
            "bool" => Type::Bool,
            "int" => Type::Int,
            "uint" => Type::Uint,
            "double" => Type::Double,
            "string" => Type::String,
            "bytes" => Type::Bytes,
            "duration" => Type::Duration,
            "timestamp" => Type::Timestamp,
            "dyn" => Type::Dyn,
            named => match named.as_bytes() {
                [letter @ b'A'..=b'Z'] => Type::Param(u32::from(letter - b'A')),
                _ => Type::Named(named),
            },
        }
    }

    /// Returns this type with each type parameter replaced by the result of `replacement`.
    pub fn substitute(&self, replacement: &dyn Fn(u32) -> Type) -> Type {
        match self {
            Type::Param(number) => replacement(*number),
            Type::List(of) => Type::list(of.substitute(replacement)),
            Type::Map(key, value) => {
                Type::map(key.substitute(replacement), value.substitute(replacement))
            }
            Type::Optional(of) => Type::optional(of.substitute(replacement)),
            Type::Meta(of) => Type::Meta(Arc::new(of.substitute(replacement))),
            _ => self.clone(),
        }
    }

    /// Returns true if this type contains the given type parameter.
    pub fn mentions(&self, number: u32) -> bool {
        match self {
            Type::Param(other) => *other == number,
            Type::List(of) | Type::Optional(of) | Type::Meta(of) => of.mentions(number),
            Type::Map(key, value) => key.mentions(number) || value.mentions(number),
            _ => false,
        }
    }

    /// For an optional type, returns the wrapped type and `true`. For any other type, returns the type itself and
    /// `false`.
    pub fn unwrapped(&self) -> (&Type, bool) {
        match self {
            Type::Optional(of) => (of, true),
            _ => (self, false),
        }
    }

    /// Returns true if all values of this type have the same size.
    pub fn is_scalar(&self) -> bool {
        match self {
            Type::Bool
            | Type::Double
            | Type::Duration
            | Type::Int
            | Type::Timestamp
            | Type::Uint => true,
            Type::Optional(of) => of.is_scalar(),
            _ => false,
        }
    }

    fn is_dyn_or_error(&self) -> bool {
        matches!(self, Type::Dyn | Type::Error)
    }

    /// Returns true if null is assignable to this type.
    fn is_nullable(&self) -> bool {
        matches!(
            self,
            Type::Null
                | Type::Optional(_)
                | Type::Named(_)
                | Type::Object(_)
                | Type::Duration
                | Type::Timestamp
        )
    }

    /// Returns true if this type equals `other` or is more general. For example, `dyn` and type parameters are more
    /// general than any other type, and `list(dyn)` is more general than `list(int)`.
    fn is_equal_or_less_specific(&self, other: &Type) -> bool {
        match (self, other) {
            (Type::Dyn | Type::Param(_), _) => true,
            (_, Type::Dyn | Type::Param(_)) => false,
            (Type::List(one), Type::List(other)) | (Type::Optional(one), Type::Optional(other)) => {
                one.is_equal_or_less_specific(other)
            }
            (Type::Map(key, value), Type::Map(other_key, other_value)) => {
                key.is_equal_or_less_specific(other_key)
                    && value.is_equal_or_less_specific(other_value)
            }
            (Type::Meta(_), Type::Meta(_)) => true,
            _ => self == other,
        }
    }
}

/// Splits the parameters of a map type, `K, V`, into the key type and the value type. Commas inside parentheses are
/// skipped.
fn split_key_value(text: &'static str) -> (&'static str, &'static str) {
    let mut depth = 0;
    for (index, letter) in text.char_indices() {
        match letter {
            '(' => depth += 1,
            ')' => depth -= 1,
            ',' if depth == 0 => return (&text[..index], &text[index + 1..]),
            _ => {}
        }
    }
    (text, "dyn")
}

impl PartialEq for Type {
    fn eq(&self, other: &Type) -> bool {
        match (self, other) {
            (Type::List(one), Type::List(other))
            | (Type::Optional(one), Type::Optional(other))
            | (Type::Meta(one), Type::Meta(other)) => one == other,
            (Type::Map(key, value), Type::Map(other_key, other_value)) => {
                key == other_key && value == other_value
            }
            (Type::Named(one), Type::Named(other)) => one == other,
            (Type::Object(one), Type::Object(other)) => Arc::ptr_eq(one, other),
            (Type::Param(one), Type::Param(other)) => one == other,
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::Dyn => f.write_str("dyn"),
            Type::Error => f.write_str("!error!"),
            Type::Null => f.write_str("null"),
            Type::Bool => f.write_str("bool"),
            Type::Int => f.write_str("int"),
            Type::Uint => f.write_str("uint"),
            Type::Double => f.write_str("double"),
            Type::String => f.write_str("string"),
            Type::Bytes => f.write_str("bytes"),
            Type::Duration => f.write_str("duration"),
            Type::Timestamp => f.write_str("timestamp"),
            Type::List(of) => write!(f, "list({of})"),
            Type::Map(key, value) => write!(f, "map({key}, {value})"),
            Type::Optional(of) => write!(f, "optional_type({of})"),
            Type::Meta(of) => write!(f, "type({of})"),
            Type::Named(name) => f.write_str(name),
            Type::Object(_) => f.write_str("object"),
            Type::Param(number) => write!(f, "_var{number}"),
        }
    }
}

/// The step budget of type inference is `BASE_STEPS` plus `STEPS_PER_NODE` for each node of the expression. The budget
/// is needed because types can grow exponentially: each `.map(x, {x: x})` doubles the size of a type. Ordinary
/// expressions take a few dozen steps per node.
const BASE_STEPS: usize = 10_000;
const STEPS_PER_NODE: usize = 200;

/// Maximum recursion depth of type inference. Following a type parameter to the type that it is bound to also counts as
/// one level.
const MAX_INFERENCE_DEPTH: usize = 256;

/// The types that have been inferred for the type parameters of one expression.
#[derive(Debug)]
pub struct Substitutions {
    bindings: BTreeMap<u32, Type>,
    /// Previous values of the type parameter bindings that the current [`Substitutions::all_assignable`] call has
    /// changed. They are restored if the types do not unify.
    undo: Vec<(u32, Option<Type>)>,
    /// Number of steps that type inference may still take. A value of 0 means that inference exceeded its step or depth
    /// limit, and that its results are invalid.
    steps_left: Cell<usize>,
}

impl Substitutions {
    pub fn new(nodes: usize) -> Substitutions {
        Substitutions {
            bindings: BTreeMap::new(),
            undo: Vec::new(),
            steps_left: Cell::new(Substitutions::max_steps(nodes)),
        }
    }

    pub fn max_steps(nodes: usize) -> usize {
        BASE_STEPS + nodes * STEPS_PER_NODE
    }

    pub fn is_exhausted(&self) -> bool {
        self.steps_left.get() == 0
    }

    /// Counts one step of type inference at recursion depth `depth`. Returns false once the step limit or the depth
    /// limit has been exceeded.
    fn step(&self, depth: usize) -> bool {
        let left = self.steps_left.get().saturating_sub(1);
        self.steps_left
            .set(if depth > MAX_INFERENCE_DEPTH { 0 } else { left });
        !self.is_exhausted()
    }

    fn bind(&mut self, number: u32, found: Type) {
        self.undo
            .push((number, self.bindings.insert(number, found)));
    }

    /// Replaces each bound type parameter with the type that it is bound to. If `closed` is true, unbound type
    /// parameters become `dyn`.
    pub fn resolve(&self, of: &Type, closed: bool) -> Type {
        self.resolve_at(of, closed, 0)
    }

    fn resolve_at(&self, of: &Type, closed: bool, depth: usize) -> Type {
        if !self.step(depth) {
            return Type::Error;
        }
        let resolve = |inner: &Type| self.resolve_at(inner, closed, depth + 1);
        match of {
            Type::Param(number) => match self.bindings.get(number) {
                Some(bound) => resolve(bound),
                None if closed => Type::Dyn,
                None => of.clone(),
            },
            Type::List(inner) => Type::list(resolve(inner)),
            Type::Map(key, value) => Type::map(resolve(key), resolve(value)),
            Type::Optional(inner) => Type::optional(resolve(inner)),
            Type::Meta(inner) => Type::Meta(Arc::new(resolve(inner))),
            _ => of.clone(),
        }
    }

    /// Returns true if the two types can be unified. If so, the type parameters in them stay bound to the types that
    /// unification inferred.
    pub fn is_assignable(&mut self, one: &Type, other: &Type) -> bool {
        self.all_assignable(std::slice::from_ref(one), std::slice::from_ref(other))
    }

    /// Returns true if the types unify pairwise. The resulting bindings are kept only if all pairs unify.
    pub fn all_assignable(&mut self, left: &[Type], right: &[Type]) -> bool {
        if left.len() != right.len() {
            return false;
        }
        self.undo.clear();
        let fit = left
            .iter()
            .zip(right)
            .all(|(one, other)| self.unify(one, other, 0));
        if !fit {
            while let Some((number, before)) = self.undo.pop() {
                match before {
                    Some(before) => self.bindings.insert(number, before),
                    None => self.bindings.remove(&number),
                };
            }
        }
        fit
    }

    fn unify(&mut self, one: &Type, other: &Type, depth: usize) -> bool {
        if !self.step(depth) {
            return true;
        }
        let depth = depth + 1;
        if let Type::Param(number) = other
            && let Some(fit) = self.try_bind(*number, one, depth)
        {
            return fit;
        }
        if let Type::Param(number) = one {
            return self.try_bind(*number, other, depth) == Some(true);
        }
        if one.is_dyn_or_error() || other.is_dyn_or_error() {
            return true;
        }
        match (one, other) {
            (Type::Null, _) => other.is_nullable(),
            (_, Type::Null) => one.is_nullable(),
            (Type::List(one), Type::List(other)) | (Type::Optional(one), Type::Optional(other)) => {
                self.unify(one, other, depth)
            }
            (Type::Map(key, value), Type::Map(other_key, other_value)) => {
                self.unify(key, other_key, depth) && self.unify(value, other_value, depth)
            }
            (Type::Meta(_), Type::Meta(_)) => true,
            _ => one == other,
        }
    }

    /// Tries to bind a type parameter to `candidate` and returns whether the binding succeeded. Returns `None` if the
    /// parameter is unbound and is nested inside `candidate`, because the binding would create an infinite type.
    fn try_bind(&mut self, number: u32, candidate: &Type, depth: usize) -> Option<bool> {
        if *candidate == Type::Param(number) {
            return Some(true);
        }
        if let Some(bound) = self.bindings.get(&number).cloned() {
            if bound == *candidate {
                return Some(true);
            }
            if !self.unify(candidate, &bound, depth) {
                return Some(false);
            }
            let wider = if candidate.is_equal_or_less_specific(&bound) {
                candidate.clone()
            } else {
                bound
            };
            if !self.contains(&wider, number, depth) {
                self.bind(number, wider);
            }
            return Some(true);
        }
        if self.contains(candidate, number, depth) {
            return None;
        }
        self.bind(number, candidate.clone());
        Some(true)
    }

    fn contains(&self, within: &Type, number: u32, depth: usize) -> bool {
        if !self.step(depth) {
            return true;
        }
        let contains = |inner: &Type| self.contains(inner, number, depth + 1);
        match within {
            Type::Param(other) => {
                *other == number || self.bindings.get(other).is_some_and(contains)
            }
            Type::List(of) | Type::Optional(of) | Type::Meta(of) => contains(of),
            Type::Map(key, value) => contains(key) || contains(value),
            _ => false,
        }
    }

    /// Returns the more general of two types, or `None` if they do not unify.
    pub fn join(&mut self, one: &Type, other: &Type) -> Option<Type> {
        self.is_assignable(one, other).then(|| {
            if one.is_equal_or_less_specific(other) {
                one.clone()
            } else {
                other.clone()
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_notation_round_trips() {
        for text in ["int", "list(string)", "map(string, list(dyn))", "net.IP"] {
            assert_eq!(Type::parse(text).to_string(), text);
        }
        assert_eq!(Type::parse("optional(A)"), Type::optional(Type::Param(0)));
    }

    #[test]
    fn type_parameters_bind_once() {
        let mut substitutions = Substitutions::new(1);
        let list = Type::list(Type::Param(0));
        let item = Type::Param(0);
        assert!(substitutions.all_assignable(
            &[Type::list(Type::Int), Type::Int],
            &[list.clone(), item.clone()]
        ));
        assert_eq!(substitutions.resolve(&item, false), Type::Int);
        assert!(!substitutions.is_assignable(&Type::String, &item));
        assert_eq!(substitutions.resolve(&list, false), Type::list(Type::Int));
        // Occurs check: a type cannot contain itself.
        assert!(!substitutions.is_assignable(&Type::list(Type::Param(7)), &Type::Param(7)));
        assert_eq!(substitutions.resolve(&Type::Param(9), true), Type::Dyn);
    }
}
