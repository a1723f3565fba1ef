//! What an expression says, as a tree.

use super::functions::Overload;

#[derive(Clone, Debug)]
pub struct Expression {
    /// Tells it apart within its program.
    pub id: u32,
    /// Where it stands: characters before it.
    pub at: usize,
    /// Levels of the tree from here on.
    pub depth: usize,
    pub node: Node,
}

#[derive(Clone, Debug)]
pub enum Node {
    Constant(Constant),
    Name(String),
    /// `of.name`, or `has(of.name)`.
    Field {
        of: Box<Expression>,
        name: String,
        asks: bool,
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
    Fold(Box<Fold>),
}

#[derive(Clone, Debug, PartialEq)]
pub enum Constant {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    Text(String),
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
pub struct Fold {
    pub range: Expression,
    /// The item, or the key of a map; with a second name the index or key.
    pub item: String,
    /// The item or the value of a map.
    pub value: Option<String>,
    pub sum: String,
    pub first: Expression,
    pub goes_on: Expression,
    pub step: Expression,
    pub result: Expression,
}

impl Fold {
    /// A name for a value, written as a loop over nothing.
    pub fn is_binding(&self) -> bool {
        matches!(&self.range.node, Node::List(items) if items.is_empty())
            && matches!(self.goes_on.node, Node::Constant(Constant::Bool(false)))
            && self.sum != SUM
    }
}

/// The name of what a loop collects. No expression can write it.
pub const SUM: &str = "@result";

impl Expression {
    /// `a.b.c` as one name, where it is nothing else.
    pub fn qualified(&self) -> Option<String> {
        match &self.node {
            Node::Name(name) => Some(name.clone()),
            Node::Field {
                of,
                name,
                asks: false,
            } => Some(format!("{}.{name}", of.qualified()?)),
            _ => None,
        }
    }

    /// Calls `see` with this and everything within.
    pub fn visit<'a>(&'a self, see: &mut dyn FnMut(&'a Expression)) {
        see(self);
        for part in self.node.parts() {
            part.visit(see);
        }
    }
}

impl Node {
    /// The expressions right below.
    pub fn parts(&self) -> Vec<&Expression> {
        match self {
            Node::Constant(_) | Node::Name(_) => Vec::new(),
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
            Node::Fold(fold) => {
                let Fold {
                    range,
                    first,
                    goes_on,
                    step,
                    result,
                    ..
                } = fold.as_ref();
                vec![range, first, goes_on, step, result]
            }
        }
    }
}
