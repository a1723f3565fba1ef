//! The most that an expression can cost, from how large its data can become.
//!
//! Definitions are refused for what is found here, so the numbers are those that Kubernetes finds.

mod call;
mod size;

use std::sync::Arc;

use super::check::Types;
use super::expression::{Constant, Expression, Fold, Node};
use super::runtime_cost::{LIST, MAP, OBJECT};
use super::shape::{Form, Shape};
use super::types::Type;
pub use size::Range;

/// Sizes of the keys and values of a list or map.
#[derive(Clone, Copy, Debug)]
struct Entry {
    of_list: bool,
    key: Range,
    value: Range,
}

impl Entry {
    fn union(self, other: Entry) -> Entry {
        Entry {
            of_list: self.of_list,
            key: self.key.union(other.key),
            value: self.value.union(other.value),
        }
    }
}

/// What is known of a name within a loop.
#[derive(Clone, Debug)]
struct Local {
    name: String,
    shape: Option<Arc<Shape>>,
    size: Option<Range>,
    entry: Option<Entry>,
}

/// What was found out of an expression.
#[derive(Clone, Debug, Default)]
struct Known {
    /// The data that it names.
    shape: Option<Arc<Shape>>,
    size: Option<Range>,
    entry: Option<Entry>,
}

struct Estimate<'a> {
    types: &'a Types,
    /// The data that `self` names.
    root: Arc<Shape>,
    locals: Vec<Local>,
    known: Vec<Known>,
}

/// Fewest and most costs of an expression over data of this shape.
pub fn cost(root: &Expression, types: &Types, shape: &Arc<Shape>) -> Range {
    let mut estimate = Estimate {
        types,
        root: shape.clone(),
        locals: Vec::new(),
        known: vec![Known::default(); types.len()],
    };
    estimate.cost(root)
}

impl Estimate<'_> {
    fn of(&self, of: &Expression) -> &Known {
        &self.known[of.id as usize]
    }

    fn of_mut(&mut self, of: &Expression) -> &mut Known {
        &mut self.known[of.id as usize]
    }

    fn type_of(&self, of: &Expression) -> &Type {
        &self.types[of.id as usize]
    }

    fn local(&self, of: &Expression) -> Option<&Local> {
        let Node::Name(name) = &of.node else {
            return None;
        };
        self.locals.iter().rev().find(|local| local.name == *name)
    }

    fn cost(&mut self, of: &Expression) -> Range {
        match &of.node {
            Node::Constant(_) => Range::ZERO,
            Node::Name(_) => {
                let shape = match self.local(of) {
                    Some(local) => local.shape.clone(),
                    // Both variables that rules have are of this shape; other names are types.
                    None => Some(self.root.clone()),
                };
                self.of_mut(of).shape = shape;
                Range::ONE
            }
            Node::Field {
                of: within,
                asks: true,
                ..
            } => self.cost(within),
            Node::Field {
                of: within, name, ..
            } => {
                let cost = self.cost(within);
                // A key of a map is no path to its values for Kubernetes, which then knows no size.
                let within_shape = self.of(within).shape.as_deref();
                let field = within_shape.and_then(|shape| shape.field(name));
                let shape = field.map(|field| field.shape.clone());
                let shape = shape.or_else(|| within_shape?.of_domain().cloned());
                self.of_mut(of).shape = shape;
                match self.type_of(within) {
                    Type::Map(..) | Type::Object(_) | Type::Open(_) => cost.plus(Range::ONE),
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
                self.of_mut(of).entry = Some(Entry {
                    of_list: true,
                    key: Range::ONE,
                    value: value.or_zero(),
                });
                cost.plus(Range::of(LIST))
            }
            Node::Map(entries) => {
                let mut cost = Range::ZERO;
                let (mut keys, mut values) = (Range::none(), Range::none());
                for (key, value, _) in entries {
                    cost = cost.plus(self.cost(key)).plus(self.cost(value));
                    keys = keys.union(self.size(key));
                    values = values.union(self.size(value));
                }
                self.of_mut(of).entry = Some(Entry {
                    of_list: false,
                    key: keys.or_zero(),
                    value: values.or_zero(),
                });
                cost.plus(Range::of(MAP))
            }
            Node::Message { fields, .. } => fields
                .iter()
                .fold(Range::of(OBJECT), |cost, (_, value, _)| {
                    cost.plus(self.cost(value))
                }),
            Node::Fold(fold) if fold.is_binding() => self.binding(of, fold),
            Node::Fold(fold) => self.fold(of, fold),
        }
    }

    /// A name for what an expression gives.
    fn push(&mut self, name: &str, of: &Expression) {
        let size = self.size_known(of);
        let known = self.of(of);
        let local = Local {
            name: name.to_owned(),
            shape: known.shape.clone(),
            size,
            entry: self.entry(of),
        };
        self.locals.push(local);
    }

    fn binding(&mut self, of: &Expression, fold: &Fold) -> Range {
        let cost = self.cost(&fold.range).plus(self.cost(&fold.first));
        self.push(&fold.sum, &fold.first);
        let cost = cost.plus(self.cost(&fold.result));
        let (size, entry) = (self.size_known(&fold.result), self.entry(&fold.result));
        self.locals.pop();
        let known = self.of_mut(of);
        (known.size, known.entry) = (size, entry);
        cost
    }

    fn fold(&mut self, of: &Expression, fold: &Fold) -> Range {
        let cost = self.cost(&fold.range).plus(self.cost(&fold.first));
        self.push(&fold.sum, &fold.first);
        let depth = self.locals.len();
        self.items(fold);
        let each = self.cost(&fold.goes_on).plus(self.cost(&fold.step));
        self.locals.truncate(depth);
        let cost = cost.plus(self.cost(&fold.result));
        self.locals.pop();
        let count = self.size(&fold.range);
        match &fold.first.node {
            Node::Constant(_) => self.of_mut(of).size = self.size_known(&fold.first),
            Node::List(_) | Node::Map(_) => {
                let entry = self.entry(&fold.step);
                let known = self.of_mut(of);
                known.size = Some(count);
                known.entry = entry;
            }
            _ => {}
        }
        cost.plus(count.times(each))
    }

    /// Names what a loop goes over.
    fn items(&mut self, fold: &Fold) {
        let entry = self.entry(&fold.range);
        let of_list = match entry {
            Some(entry) => entry.of_list,
            None => matches!(self.type_of(&fold.range), Type::List(_)),
        };
        let (mut keys, mut values) = (None, None);
        if let Some(shape) = &self.of(&fold.range).shape {
            match &shape.form {
                Form::List(items, _) => values = Some(items.clone()),
                Form::Map(inner) => {
                    // Kubernetes knows no length of keys, and takes them for empty.
                    let key = Shape {
                        count_max: 0,
                        ..Shape::of(Form::Text)
                    };
                    (keys, values) = (Some(Arc::new(key)), Some(inner.clone()));
                }
                _ => {}
            }
        }
        let key = Local {
            name: fold.item.clone(),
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
        match &fold.value {
            Some(name) => {
                let value = value(name);
                self.locals.extend([key, value]);
            }
            None if of_list => {
                let item = value(&fold.item);
                self.locals.push(item);
            }
            None => self.locals.push(key),
        }
    }

    /// Sizes of the items of a list or the entries of a map.
    fn entry(&self, of: &Expression) -> Option<Entry> {
        let known = self.of(of).entry;
        known.or_else(|| self.local(of)?.entry)
    }

    /// The size of a value, as far as anything is known of it.
    fn size_known(&self, of: &Expression) -> Option<Range> {
        let known = self.of(of);
        if let Some(size) = known.size {
            return Some(size);
        }
        let written = match &of.node {
            Node::Constant(Constant::Text(text)) => Some(text.chars().count()),
            Node::Constant(Constant::Bytes(bytes)) => Some(bytes.len()),
            Node::Constant(_) => Some(1),
            Node::List(items) => Some(items.len()),
            Node::Map(entries) => Some(entries.len()),
            _ => None,
        };
        if let Some(size) = written {
            return Some(Range::of(size as u64));
        }
        let shape = match self.local(of) {
            Some(local) => &local.shape,
            None => &known.shape,
        };
        if let Some(shape) = shape {
            return Some(Range::up_to(shape.count_max));
        }
        if self.type_of(of).is_scalar() {
            return Some(Range::ONE);
        }
        self.local(of)?.size
    }

    fn size(&self, of: &Expression) -> Range {
        self.size_known(of).unwrap_or(Range::ANY)
    }
}
