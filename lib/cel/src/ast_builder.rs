//! Builds syntax tree nodes and enforces the limits on tree size and depth.

use super::Issue;
use super::expression::{Call, Constant, Expression, Node};

/// Maximum nesting depth of an expression. The parser, type checker and interpreter recurse to this depth.
pub const MAX_DEPTH: usize = 100;
/// Maximum number of nodes in an expression, including macro expansions. `optMap` duplicates its target, so a short
/// source could otherwise expand to a tree that exhausts memory.
const MAX_NODES: usize = 100_000;
/// A CEL expression may have `BASE_NODES` syntax tree nodes, plus `NODES_PER_BYTE` for each byte of source, up to
/// `MAX_NODES`. Because this limit grows linearly with the source length, the cost of compiling many expressions is
/// linear in their total length. Only nested `optMap` calls come near the limit.
const BASE_NODES: usize = 1_000;
const NODES_PER_BYTE: usize = 8;
/// Long names and constants count toward the node limit: each `TEXT_BYTES_PER_NODE` bytes of text count as one
/// additional node.
const TEXT_BYTES_PER_NODE: usize = 64;

pub const TOO_DEEP: &str = "max recursion depth exceeded: the limit is 100 levels";

pub type Parsed<T = Expression> = Result<T, Issue>;

/// Creates expression nodes and assigns each a unique ID.
#[derive(Debug)]
pub struct AstBuilder {
    next_id: u32,
    size: usize,
    max_size: usize,
}

impl AstBuilder {
    pub fn new(text_bytes: usize) -> AstBuilder {
        AstBuilder {
            next_id: 0,
            size: 0,
            max_size: MAX_NODES.min(BASE_NODES + text_bytes * NODES_PER_BYTE),
        }
    }

    pub fn build(&mut self, offset: usize, node: Node) -> Parsed {
        self.size += 1 + text_bytes(&node) / TEXT_BYTES_PER_NODE;
        if self.size > self.max_size {
            let message = format!(
                "expression is too large: it exceeds the limit of {} nodes",
                self.max_size
            );
            return Err(Issue::new(offset, message));
        }
        let parts = node.children().into_iter().map(|part| part.depth);
        let depth = 1 + parts.max().unwrap_or(0);
        if depth > MAX_DEPTH {
            return Err(Issue::new(offset, TOO_DEEP));
        }
        self.next_id += 1;
        Ok(Expression {
            id: self.next_id - 1,
            offset,
            depth,
            node,
        })
    }

    pub fn constant(&mut self, offset: usize, constant: Constant) -> Parsed {
        self.build(offset, Node::Constant(constant))
    }

    pub fn name(&mut self, offset: usize, name: &str) -> Parsed {
        self.build(offset, Node::Ident(name.to_owned()))
    }

    pub fn call(&mut self, offset: usize, name: &str, arguments: Vec<Expression>) -> Parsed {
        self.build(offset, call(name, None, arguments))
    }

    pub fn member(
        &mut self,
        offset: usize,
        target: Expression,
        name: &str,
        arguments: Vec<Expression>,
    ) -> Parsed {
        self.build(offset, call(name, Some(Box::new(target)), arguments))
    }

    /// Returns a deep copy of an expression with new node IDs.
    pub fn copy(&mut self, of: &Expression) -> Parsed {
        let node = match &of.node {
            Node::Constant(_) | Node::Ident(_) => of.node.clone(),
            Node::Message { name, fields } => {
                let fields = fields.iter().map(|(field, value, is_optional)| {
                    Ok((field.clone(), self.copy(value)?, *is_optional))
                });
                Node::Message {
                    name: name.clone(),
                    fields: fields.collect::<Parsed<_>>()?,
                }
            }
            Node::Field {
                of,
                name,
                test_only,
            } => Node::Field {
                of: Box::new(self.copy(of)?),
                name: name.clone(),
                test_only: *test_only,
            },
            Node::Call(original) => {
                let target = match &original.target {
                    Some(target) => Some(Box::new(self.copy(target)?)),
                    None => None,
                };
                let arguments = original
                    .arguments
                    .iter()
                    .map(|argument| self.copy(argument));
                call(&original.name, target, arguments.collect::<Parsed<_>>()?)
            }
            Node::List(items) => {
                let items = items
                    .iter()
                    .map(|(item, is_optional)| Ok((self.copy(item)?, *is_optional)));
                Node::List(items.collect::<Parsed<_>>()?)
            }
            Node::Map(entries) => {
                let entries = entries.iter().map(|(key, value, is_optional)| {
                    Ok((self.copy(key)?, self.copy(value)?, *is_optional))
                });
                Node::Map(entries.collect::<Parsed<_>>()?)
            }
            Node::Comprehension(fold) => {
                let mut copy = fold.clone();
                for part in [
                    &mut copy.range,
                    &mut copy.accu_init,
                    &mut copy.condition,
                    &mut copy.step,
                    &mut copy.result,
                ] {
                    *part = self.copy(part)?;
                }
                Node::Comprehension(copy)
            }
        };
        self.build(of.offset, node)
    }
}

/// Returns the size in bytes of the strings that a node contains, excluding its children.
fn text_bytes(node: &Node) -> usize {
    match node {
        Node::Constant(Constant::String(text))
        | Node::Ident(text)
        | Node::Field { name: text, .. } => text.len(),
        Node::Constant(Constant::Bytes(bytes)) => bytes.len(),
        Node::Call(call) => call.name.len(),
        Node::Message { name, fields } => {
            name.len() + fields.iter().map(|(field, ..)| field.len()).sum::<usize>()
        }
        Node::Comprehension(fold) => {
            fold.iter_var.len()
                + fold.accu_var.len()
                + fold.iter_var2.as_ref().map_or(0, String::len)
        }
        Node::Constant(_) | Node::List(_) | Node::Map(_) => 0,
    }
}

fn call(name: &str, target: Option<Box<Expression>>, arguments: Vec<Expression>) -> Node {
    Node::Call(Call {
        name: name.to_owned(),
        target,
        arguments,
        overloads: Vec::new(),
        pattern: None,
    })
}
