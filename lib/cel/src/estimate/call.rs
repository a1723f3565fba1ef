//! The most that a call can cost, by what it does.

use super::size::Range;
use super::{Entry, Estimate};
use crate::expression::{Call, Constant, Expression, Node};
use crate::functions::Overload;
use crate::runtime_cost::{LIST, PATTERN, TEXT};
use crate::shape::Form;
use crate::types::Type;

/// Length of the longest pattern that a format has.
const FORMAT_PATTERN: f64 = 128.0;
/// Bytes of an address.
const ADDRESS: Range = Range { least: 4, most: 16 };

/// What a call costs beside its arguments, and how large its result is if that is known.
type Found = (Range, Option<Range>);

impl Estimate<'_> {
    pub(super) fn call(&mut self, of: &Expression, call: &Call) -> Range {
        let costs: Vec<Range> = call.arguments.iter().map(|it| self.cost(it)).collect();
        if let ("dyn", [argument]) = (call.name.as_str(), call.arguments.as_slice()) {
            let (size, entry) = (self.size_known(argument), self.entry(argument));
            let known = self.of_mut(of);
            (known.size, known.entry) = (size, entry);
            return costs[0].plus(Range::ONE);
        }
        let target = call.target.as_deref();
        let target_cost = target.map_or(Range::ZERO, |target| self.cost(target));
        let arguments = costs.iter().fold(Range::ZERO, |sum, cost| sum.plus(*cost));
        let mut cost = Range::none();
        let mut result: Option<Range> = None;
        for overload in &call.overloads {
            let (own, size) = match (call.name.as_str(), costs.as_slice()) {
                // One operand may be enough.
                ("_&&_" | "_||_", [one, other]) => {
                    let least = one.least;
                    (
                        Range {
                            least,
                            ..one.plus(*other)
                        },
                        None,
                    )
                }
                ("_?_:_", [condition, yes, no]) => {
                    (condition.plus(yes.union(*no)), self.either(of, call))
                }
                _ => {
                    let (own, size) = self.overload(of, call, overload);
                    (own.plus(arguments), size)
                }
            };
            cost = cost.union(own);
            result = match (result, size) {
                (Some(one), Some(other)) => Some(one.union(other)),
                (one, other) => one.or(other),
            };
            if call.name == "_[_]" {
                result = self.indexed(of, &call.arguments);
            }
            result = result.or_else(|| self.size_known(of));
        }
        if let Some(size) = result {
            self.of_mut(of).size = Some(size);
        }
        target_cost.plus(cost.or_zero())
    }

    /// The sizes of what a condition chooses from.
    fn either(&mut self, of: &Expression, call: &Call) -> Option<Range> {
        let [_, yes, no] = call.arguments.as_slice() else {
            return None;
        };
        let entry = self.entries(yes, no);
        self.of_mut(of).entry = entry;
        Some(self.size(yes).union(self.size(no)))
    }

    fn entries(&self, one: &Expression, other: &Expression) -> Option<Entry> {
        Some(self.entry(one)?.union(self.entry(other)?))
    }

    /// What stands at an index: a part of the data, if the list or map is one.
    fn indexed(&mut self, of: &Expression, arguments: &[Expression]) -> Option<Range> {
        let within = arguments.first()?;
        let size = self.entry(within).map(|entry| entry.value);
        let shape = match self.of(within).shape.as_deref().map(|shape| &shape.form) {
            Some(Form::List(items, _)) => Some(items.clone()),
            Some(Form::Map(values)) => Some(values.clone()),
            _ => None,
        };
        self.of_mut(of).shape = shape;
        size
    }

    /// The size of the items of a list.
    fn item(&self, list: &Expression) -> Range {
        match self.of(list).shape.as_deref().map(|shape| &shape.form) {
            Some(Form::List(items, _)) => Range::up_to(items.count_max),
            _ => Range::ANY,
        }
    }

    fn overload(&mut self, of: &Expression, call: &Call, overload: &Overload) -> Found {
        let arguments = &call.arguments;
        let first = call.target.as_deref().or(arguments.first());
        let size = first.map_or(Range::ZERO, |first| self.size(first));
        let behind = usize::from(call.target.is_none());
        let second = arguments
            .get(behind)
            .map_or(Range::ZERO, |it| self.size(it));
        let takes = |index: usize, wanted: &Type| overload.arguments.get(index) == Some(wanted);
        let text_second = takes(1, &Type::Text);
        match call.name.as_str() {
            "_+_" => self.added(of, arguments, overload),
            // Values of the libraries are compared at once, however they were written.
            "_==_" if matches!(self.type_of(&arguments[0]), Type::Named(_)) => (Range::ONE, None),
            "_==_" | "_!=_" | "_<_" | "_<=_" | "_>_" | "_>=_" => {
                let compared = matches!(call.name.as_str(), "_==_" | "_!=_")
                    || takes(0, &Type::Text)
                    || takes(0, &Type::Bytes);
                let most = size.most.min(second.most);
                let least = u64::from(most > 0);
                let both = Range { least, most };
                (
                    if compared {
                        both.factor(TEXT)
                    } else {
                        Range::ONE
                    },
                    None,
                )
            }
            "@in" if takes(1, &Type::list(Type::Open(0))) => (second, None),
            "isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf" => {
                let cost = match first.map(|first| (first, self.type_of(first))) {
                    Some((list, Type::List(of))) if matches!(**of, Type::Text | Type::Bytes) => {
                        size.times(Range::ONE.plus(self.item(list).factor(TEXT)))
                    }
                    Some((_, Type::List(_))) => size,
                    _ => size.factor(TEXT),
                };
                (cost, None)
            }
            "url" | "lowerAscii" | "upperAscii" | "substring" | "trim" => {
                (size.factor(TEXT), Some(size))
            }
            "cidr" | "isIP" | "isCIDR" | "quantity" | "isQuantity" | "semver" | "isSemver"
            | "format" => (size.factor(TEXT), None),
            "startsWith" | "endsWith" => (second.factor(TEXT), None),
            "ip" if takes(0, &Type::Text) => (size.factor(TEXT), None),
            "ip.isCanonical" => (size.factor(2.0 * TEXT), None),
            "string" if takes(0, &Type::Bytes) => {
                let least = size.least / 4;
                (size.factor(TEXT), Some(Range { least, ..size }))
            }
            "bytes" if takes(0, &Type::Text) => {
                let most = size.most.saturating_mul(4);
                (size.factor(TEXT), Some(Range { most, ..size }))
            }
            "strings.quote" => {
                let most = size.most.saturating_mul(2);
                let quoted = Range { most, ..size }.plus(Range::of(2));
                (size.factor(TEXT), Some(quoted))
            }
            "replace" => {
                let new = arguments.get(1).map_or(Range::ANY, |new| self.size(new));
                (size.factor(2.0 * TEXT), Some(replaced(size, second, new)))
            }
            "split" => {
                let most = arguments.get(1).and_then(whole).unwrap_or(size.most);
                (size.factor(2.0 * TEXT), Some(Range::up_to(most)))
            }
            "join" => {
                let items = first.map_or(Range::ANY, |list| self.item(list));
                let between = Range {
                    least: size.least.saturating_sub(1),
                    most: size.most.saturating_sub(1),
                };
                let separators = match arguments.first() {
                    Some(separator) => self.size(separator).times(between),
                    None => Range::ZERO,
                };
                let joined = size.times(items).plus(separators);
                (joined.factor(TEXT), Some(joined))
            }
            "find" | "findAll" => (matching(size, second), Some(Range::up_to(size.most))),
            "matches" => (matching(size, second), None),
            "contains" => (size.factor(TEXT).times(second.factor(TEXT)), None),
            "containsIP" | "containsCIDR" => {
                let mut cost = ADDRESS.plus(ADDRESS).factor(TEXT);
                if call.name == "containsCIDR" {
                    cost = cost.plus(ADDRESS.factor(TEXT)).plus(Range::ONE);
                }
                if text_second {
                    cost = cost.plus(second.factor(TEXT));
                }
                (cost, None)
            }
            "validate" => (second.factor(TEXT).factor(FORMAT_PATTERN * PATTERN), None),
            "slice" => {
                let start = arguments.first().and_then(whole).unwrap_or(0);
                let end = arguments.get(1).and_then(whole).unwrap_or(size.most);
                made(Range::of(end.saturating_sub(start)), 1.0)
            }
            "lists.range" => {
                let count = arguments.first().and_then(whole).unwrap_or(u64::MAX);
                made(Range::of(count), 1.0)
            }
            "reverse" => made(size, 1.0),
            "flatten" => {
                let depth = match arguments.first() {
                    Some(depth) => whole(depth).unwrap_or(u64::MAX),
                    None => 1,
                };
                made(size, depth as f64)
            }
            "distinct" => made(size.times(size), 2.0),
            "sort" => made(size.times(size), self_compared(overload, 0)),
            "@sortByAssociatedKeys" => made(second.times(second), self_compared(overload, 1)),
            "sets.contains" | "sets.intersects" => (size.times(second).plus(Range::ONE), None),
            "sets.equivalent" => {
                let both = size.times(second).factor(2.0);
                (both.plus(Range::ONE), None)
            }
            _ => (Range::ONE, None),
        }
    }

    /// Texts and lists one behind the other.
    fn added(&mut self, of: &Expression, arguments: &[Expression], overload: &Overload) -> Found {
        let [one, other] = arguments else {
            return (Range::ONE, None);
        };
        let list = match overload.result {
            Type::Text | Type::Bytes => false,
            Type::List(_) => true,
            _ => return (Range::ONE, None),
        };
        let size = self.size(one).plus(self.size(other));
        if let Some(entry) = self.entries(one, other) {
            self.of_mut(of).entry = Some(entry);
        }
        let cost = if list { Range::ONE } else { size.factor(TEXT) };
        (cost, Some(size))
    }
}

/// A text beside a pattern. An empty text still costs something.
fn matching(text: Range, pattern: Range) -> Range {
    let text = text.plus(Range::ONE).factor(TEXT);
    text.times(pattern.factor(PATTERN))
}

/// A function that makes a list.
fn made(items: Range, each: f64) -> Found {
    let cost = items.factor(each).plus(Range::of(1 + LIST));
    (cost, Some(items))
}

/// What comparing two items costs, both ways.
fn self_compared(overload: &Overload, argument: usize) -> f64 {
    match overload.arguments.get(argument) {
        Some(Type::List(of)) if matches!(**of, Type::Text | Type::Bytes) => 2.0 + TEXT,
        _ => 2.0,
    }
}

/// A number that is written in the expression.
fn whole(of: &Expression) -> Option<u64> {
    match of.node {
        Node::Constant(Constant::Int(number)) => Some(u64::try_from(number).unwrap_or(0)),
        _ => None,
    }
}

/// The size of a text whose parts are replaced: at most by the longest text as often as the shortest part fits.
fn replaced(text: Range, old: Range, new: Range) -> Range {
    let side = |text: u64, old: u64, keeps: bool| match old {
        // Nothing is found around every character.
        0 => (text.saturating_add(1), text),
        _ if keeps => (0, text),
        _ => (text.div_ceil(old), 0),
    };
    let (most, most_kept) = side(text.most, old.least, new.most <= old.least);
    let (least, least_kept) = side(text.least, old.most, old.most <= new.least);
    let count = Range { least, most };
    let kept = Range {
        least: least_kept,
        most: most_kept,
    };
    count.times(new).plus(kept)
}
