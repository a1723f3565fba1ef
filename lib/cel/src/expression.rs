//! What an expression says, as a tree.

use super::functions::Overload;

#[derive(Clone, Debug)]
pub struct Expression {
    /// Tells it apart within its program.
    pub id: u32,
    /// Where it stands: characters before it.
    pub offset: usize,
    /// Levels of the tree from here on.
    pub depth: usize,
    pub node: Node,
}

#[derive(Clone, Debug)]
pub enum Node {
    Constant(Constant),
    Ident(String),
    /// `of.name`, or `has(of.name)`.
    Field {
        of: Box<Expression>,
        name: String,
        test_only: bool,
    },
    Call(Call),
    /// Each item, and whether it is left out when it is an optional without a value.
    List(Vec<(Expression, bool)>),
    /// Each key and value, and the same of the value.
    Map(Vec<(Expression, Expression, bool)>),
    /// `name{field: value}`, each value with whether it is left out when it is an optional without one.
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
    /// The functions that the types allow. The check fills it in.
    pub overloads: Vec<&'static Overload>,
    /// The pattern to match, compiled and with its cost, where the data has no part in it.
    pub pattern: Option<(regex::Regex, trireme_re2::Cost)>,
}

/// A loop: `sum` starts as `first` and becomes `step` for every item while `goes_on` holds; then the loop is `result`.
#[derive(Clone, Debug)]
pub struct Comprehension {
    pub range: Expression,
    /// The item, or the key of a map; with a second name the index or key.
    pub iter_var: String,
    /// The item or the value of a map.
    pub iter_var2: Option<String>,
    pub accu_var: String,
    pub accu_init: Expression,
    pub condition: Expression,
    pub step: Expression,
    pub result: Expression,
}

impl Comprehension {
    /// A name for a value, written as a loop over nothing.
    pub fn is_binding(&self) -> bool {
        matches!(&self.range.node, Node::List(items) if items.is_empty())
            && matches!(self.condition.node, Node::Constant(Constant::Bool(false)))
            && self.accu_var != ACCUMULATOR
    }
}

/// The name of what a loop collects. No expression can write it.
pub const ACCUMULATOR: &str = "@result";

impl Expression {
    /// `a.b.c` as one name, where it is nothing else.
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

    /// Calls `see` with this and everything within.
    pub fn visit<'a>(&'a self, visitor: &mut dyn FnMut(&'a Expression)) {
        visitor(self);
        for part in self.node.children() {
            part.visit(visitor);
        }
    }
}

impl Node {
    /// The expressions right below.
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
                    condition: goes_on,
                    step,
                    result,
                    ..
                } = fold.as_ref();
                vec![range, first, goes_on, step, result]
            }
        }
    }
}
