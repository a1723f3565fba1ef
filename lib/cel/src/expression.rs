//! Abstract syntax tree of a CEL expression.

use super::functions::Overload;

#[derive(Clone, Debug)]
pub struct Expression {
    /// ID of this syntax tree node, unique within one compiled CEL program.
    pub id: u32,
    /// Character offset in the source.
    pub offset: usize,
    /// Height of the subtree rooted at this node.
    pub depth: usize,
    pub node: Node,
}

#[derive(Clone, Debug)]
pub enum Node {
    Constant(Constant),
    Ident(String),
    /// Field selection `of.name`, or the presence test `has(of.name)`.
    Field {
        of: Box<Expression>,
        name: String,
        test_only: bool,
    },
    Call(Call),
    /// A list literal. Each item's `bool` is true if the item is optional (`?item`). An optional item is omitted from
    /// the list if it has no value.
    List(Vec<(Expression, bool)>),
    /// A map literal, as `(key, value, is_optional)` tuples. An optional entry (`?key: value`) is omitted from the map
    /// if it has no value.
    Map(Vec<(Expression, Expression, bool)>),
    /// A message literal, `name{field: value}`. Each element of `fields` is `(field, value, is_optional)`. An optional
    /// field is omitted if it has no value.
    Message {
        name: String,
        fields: Vec<(String, Expression, bool)>,
    },
    Comprehension(Box<Comprehension>),
}

#[derive(Clone, Debug, PartialEq)]
pub enum Constant {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(String),
    Bytes(Vec<u8>),
}

#[derive(Clone, Debug)]
pub struct Call {
    pub name: String,
    pub target: Option<Box<Expression>>,
    pub arguments: Vec<Expression>,
    /// Overloads that match the argument types. Set by the type checker.
    pub overloads: Vec<&'static Overload>,
    /// For a call such as `matches` whose pattern is a string literal: the precompiled regular expression and its
    /// estimated cost.
    pub pattern: Option<(regex::Regex, trireme_re2::Cost)>,
}

/// The loop that CEL macros such as `all` and `map` expand to. The accumulator variable `accu_var` starts as
/// `accu_init`. For each item of `range`, while `condition` is true, the accumulator is set to `step`. The value of the
/// loop is `result`.
#[derive(Clone, Debug)]
pub struct Comprehension {
    pub range: Expression,
    /// Name of the loop's first variable. For a map, it holds the key. For a list, it holds the item, or the index if
    /// the loop has two variables.
    pub iter_var: String,
    /// Name of the second iteration variable: the list item or map value.
    pub iter_var2: Option<String>,
    pub accu_var: String,
    pub accu_init: Expression,
    pub condition: Expression,
    pub step: Expression,
    pub result: Expression,
}

impl Comprehension {
    /// Returns true if this is a variable binding, which is encoded as a comprehension over an empty list.
    pub fn is_binding(&self) -> bool {
        matches!(&self.range.node, Node::List(items) if items.is_empty())
            && matches!(self.condition.node, Node::Constant(Constant::Bool(false)))
            && self.accu_var != ACCUMULATOR
    }
}

/// Name of the hidden variable in which a CEL macro such as `map` accumulates its result. It is not a valid identifier,
/// so user expressions cannot refer to it.
pub const ACCUMULATOR: &str = "@result";

impl Expression {
    /// Returns `a.b.c` as a qualified name if the expression consists only of an identifier and field selections.
    pub fn qualified(&self) -> Option<String> {
        match &self.node {
            Node::Ident(name) => Some(name.clone()),
            Node::Field {
                of,
                name,
                test_only: false,
            } => Some(format!("{}.{name}", of.qualified()?)),
            _ => None,
        }
    }

    /// Calls `visitor` for this expression and all its subexpressions.
    pub fn visit<'a>(&'a self, visitor: &mut dyn FnMut(&'a Expression)) {
        visitor(self);
        for part in self.node.children() {
            part.visit(visitor);
        }
    }
}

impl Node {
    /// Returns the direct subexpressions.
    pub fn children(&self) -> Vec<&Expression> {
        match self {
            Node::Constant(_) | Node::Ident(_) => Vec::new(),
            Node::Message { fields, .. } => fields.iter().map(|(_, value, _)| value).collect(),
            Node::Field { of, .. } => vec![&**of],
            Node::Call(call) => call
                .target
                .as_deref()
                .into_iter()
                .chain(&call.arguments)
                .collect(),
            Node::List(items) => items.iter().map(|(item, _)| item).collect(),
            Node::Map(entries) => entries
                .iter()
                .flat_map(|(key, value, _)| [key, value])
                .collect(),
            Node::Comprehension(fold) => {
                let Comprehension {
                    range,
                    accu_init: first,
                    condition,
                    step,
                    result,
                    ..
                } = fold.as_ref();
                vec![range, first, condition, step, result]
            }
        }
    }
}
