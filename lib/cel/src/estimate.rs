//! Static cost estimation: the worst-case cost of an expression, given the size limits in the schema.
//!
//! A CRD is rejected if the estimated cost of its rules is too high, so the estimate must equal the estimate that
//! Kubernetes computes.

mod call;
mod size;

use std::sync::Arc;

use super::check::Types;
use super::expression::{Comprehension, Constant, Expression, Node};
use super::runtime_cost::{LIST_CREATE_COST, MAP_CREATE_COST, OBJECT_CREATE_COST};
use super::shape::{Shape, ShapeKind};
use super::types::Type;
pub use size::Range;

/// Sizes of the keys and values of a list or map.
#[derive(Clone, Copy, Debug)]
struct EntrySize {
    is_list: bool,
    key: Range,
    value: Range,
}

impl EntrySize {
    fn union(self, other: EntrySize) -> EntrySize {
        EntrySize {
            is_list: self.is_list,
            key: self.key.union(other.key),
            value: self.value.union(other.value),
        }
    }
}

/// Size information for a comprehension variable.
#[derive(Clone, Debug)]
struct Local {
    name: String,
    shape: Option<Arc<Shape>>,
    size: Option<Range>,
    entry: Option<EntrySize>,
}

/// Size information computed for one expression node.
#[derive(Clone, Debug, Default)]
struct NodeSizes {
    /// If this expression node refers to a part of the input object, the schema of that part.
    shape: Option<Arc<Shape>>,
    size: Option<Range>,
    entry: Option<EntrySize>,
}

struct CostEstimator<'a> {
    types: &'a Types,
    /// Schema of the CEL variable `self`, which is the value that the rule validates.
    root: Arc<Shape>,
    locals: Vec<Local>,
    nodes: Vec<NodeSizes>,
}

/// Returns the minimum and maximum cost of an expression over data with the given schema.
pub fn cost(root: &Expression, types: &Types, shape: &Arc<Shape>) -> Range {
    let mut estimate = CostEstimator {
        types,
        root: shape.clone(),
        locals: Vec::new(),
        nodes: vec![NodeSizes::default(); types.len()],
    };
    estimate.cost(root)
}

/// Returns true if an expression names a value by variable, field or index instead of computing it.
fn has_path(expression: &Expression) -> bool {
    match &expression.node {
        Node::Ident(_) | Node::Field { .. } => true,
        Node::Call(call) => call.name == "_[_]",
        _ => false,
    }
}

impl CostEstimator<'_> {
    fn node(&self, of: &Expression) -> &NodeSizes {
        &self.nodes[of.id as usize]
    }

    fn node_mut(&mut self, of: &Expression) -> &mut NodeSizes {
        &mut self.nodes[of.id as usize]
    }

    fn type_of(&self, of: &Expression) -> &Type {
        &self.types[of.id as usize]
    }

    fn local(&self, of: &Expression) -> Option<&Local> {
        let Node::Ident(name) = &of.node else {
            return None;
        };
        self.locals.iter().rev().find(|local| local.name == *name)
    }

    fn cost(&mut self, of: &Expression) -> Range {
        match &of.node {
            Node::Constant(_) => Range::ZERO,
            Node::Ident(_) => {
                let shape = match self.local(of) {
                    Some(local) => local.shape.clone(),
                    // An identifier that is not a local variable is `self`, `oldSelf` or a type name. `self` and
                    // `oldSelf` both have the schema of the value being validated.
                    None => Some(self.root.clone()),
                };
                self.node_mut(of).shape = shape;
                Range::ONE
            }
            Node::Field {
                of: within,
                test_only: true,
                ..
            } => self.cost(within),
            Node::Field {
                of: within, name, ..
            } => {
                let cost = self.cost(within);
                // Look up the schema of the selected field. If `a.b` reads an entry of a map, Kubernetes does not use
                // the schema of the map's values, so the size of the result stays unknown.
                let within_shape = self.node(within).shape.as_deref();
                let field = within_shape.and_then(|shape| shape.field(name));
                let shape = field.map(|field| field.shape.clone());
                let shape = shape.or_else(|| within_shape?.domain_value_shape().cloned());
                self.node_mut(of).shape = shape;
                match self.type_of(within) {
                    Type::Map(..) | Type::Object(_) | Type::Param(_) => cost.plus(Range::ONE),
                    _ => cost,
                }
            }
            Node::Call(call) => self.call(of, call),
            Node::List(items) => {
                let mut cost = Range::ZERO;
                let mut value = Range::none();
                for (item, _) in items {
                    cost = cost.plus(self.cost(item));
                    value = value.union(self.size(item));
                }
                self.node_mut(of).entry = Some(EntrySize {
                    is_list: true,
                    key: Range::ONE,
                    value: value.or_zero(),
                });
                cost.plus(Range::of(LIST_CREATE_COST))
            }
            Node::Map(entries) => {
                let mut cost = Range::ZERO;
                let mut keys = Range::none();
                let mut values = Range::none();
                for (key, value, _) in entries {
                    cost = cost.plus(self.cost(key)).plus(self.cost(value));
                    keys = keys.union(self.size(key));
                    values = values.union(self.size(value));
                }
                self.node_mut(of).entry = Some(EntrySize {
                    is_list: false,
                    key: keys.or_zero(),
                    value: values.or_zero(),
                });
                cost.plus(Range::of(MAP_CREATE_COST))
            }
            Node::Message { fields, .. } => fields
                .iter()
                .fold(Range::of(OBJECT_CREATE_COST), |cost, (_, value, _)| {
                    cost.plus(self.cost(value))
                }),
            Node::Comprehension(fold) if fold.is_binding() => self.binding(of, fold),
            Node::Comprehension(fold) => self.fold(of, fold),
        }
    }

    /// Declares a local variable with the size information of the expression `of`.
    fn push_local(&mut self, name: &str, of: &Expression) {
        let size = self.known_size(of);
        let known = self.node(of);
        let local = Local {
            name: name.to_owned(),
            shape: known.shape.clone(),
            size,
            entry: self.entry(of),
        };
        self.locals.push(local);
    }

    fn binding(&mut self, of: &Expression, fold: &Comprehension) -> Range {
        let cost = self.cost(&fold.range).plus(self.cost(&fold.accu_init));
        self.push_local(&fold.accu_var, &fold.accu_init);
        let cost = cost.plus(self.cost(&fold.result));
        let size = self.known_size(&fold.result);
        let entry = self.entry(&fold.result);
        self.locals.pop();
        let known = self.node_mut(of);
        (known.size, known.entry) = (size, entry);
        cost
    }

    fn fold(&mut self, of: &Expression, fold: &Comprehension) -> Range {
        let cost = self.cost(&fold.range).plus(self.cost(&fold.accu_init));
        self.push_local(&fold.accu_var, &fold.accu_init);
        let depth = self.locals.len();
        self.push_iteration_variables(fold);
        let each = self.cost(&fold.condition).plus(self.cost(&fold.step));
        self.locals.truncate(depth);
        let cost = cost.plus(self.cost(&fold.result));
        self.locals.pop();
        let count = self.size(&fold.range);
        match &fold.accu_init.node {
            Node::Constant(_) => self.node_mut(of).size = self.known_size(&fold.accu_init),
            Node::List(_) | Node::Map(_) => {
                let entry = self.entry(&fold.step);
                let known = self.node_mut(of);
                known.size = Some(count);
                known.entry = entry;
            }
            _ => {}
        }
        cost.plus(count.times(each))
    }

    /// Declares the iteration variables of a comprehension.
    fn push_iteration_variables(&mut self, fold: &Comprehension) {
        let entry = self.entry(&fold.range);
        let of_list = match entry {
            Some(entry) => entry.is_list,
            None => matches!(self.type_of(&fold.range), Type::List(_)),
        };
        let mut keys = None;
        let mut values = None;
        if let Some(shape) = &self.node(&fold.range).shape {
            match &shape.kind {
                ShapeKind::List(items, _) => values = Some(items.clone()),
                ShapeKind::Map(inner) => {
                    // Kubernetes has no length limit for map keys, and its cost estimate treats them as empty strings.
                    let key = Shape {
                        max_elements: 0,
                        ..Shape::of(ShapeKind::String)
                    };
                    (keys, values) = (Some(Arc::new(key)), Some(inner.clone()));
                }
                _ => {}
            }
        }

        // Kubernetes finds a value's schema by its path, and skips the first element, which it assumes to be `self`. A
        // computed list has no path, so its items get the size of `self`. Istio's CRDs depend on this.
        if entry.is_none() && !has_path(&fold.range) {
            (keys, values) = (Some(self.root.clone()), Some(self.root.clone()));
        }

        let key = Local {
            name: fold.iter_var.clone(),
            shape: keys,
            size: entry.map(|entry| entry.key),
            entry: None,
        };
        let value = |name: &String| Local {
            name: name.clone(),
            shape: values.clone(),
            size: entry.map(|entry| entry.value),
            entry: None,
        };
        match &fold.iter_var2 {
            Some(name) => {
                let value = value(name);
                self.locals.extend([key, value]);
            }
            None if of_list => {
                let item = value(&fold.iter_var);
                self.locals.push(item);
            }
            None => self.locals.push(key),
        }
    }

    /// Returns the estimated size ranges of the keys and values of the list or map that the expression `of` evaluates
    /// to, if known.
    fn entry(&self, of: &Expression) -> Option<EntrySize> {
        let known = self.node(of).entry;
        known.or_else(|| self.local(of)?.entry)
    }

    /// Returns the size of a value, or `None` if it is unknown.
    fn known_size(&self, of: &Expression) -> Option<Range> {
        let known = self.node(of);
        if let Some(size) = known.size {
            return Some(size);
        }
        let literal_size = match &of.node {
            Node::Constant(Constant::String(text)) => Some(text.chars().count()),
            Node::Constant(Constant::Bytes(bytes)) => Some(bytes.len()),
            Node::Constant(_) => Some(1),
            Node::List(items) => Some(items.len()),
            Node::Map(entries) => Some(entries.len()),
            _ => None,
        };
        if let Some(size) = literal_size {
            return Some(Range::of(size as u64));
        }
        let shape = match self.local(of) {
            Some(local) => &local.shape,
            None => &known.shape,
        };
        if let Some(shape) = shape {
            return Some(Range::up_to(shape.max_elements));
        }
        if self.type_of(of).is_scalar() {
            return Some(Range::ONE);
        }
        self.local(of)?.size
    }

    fn size(&self, of: &Expression) -> Range {
        self.known_size(of).unwrap_or(Range::ANY)
    }
}
