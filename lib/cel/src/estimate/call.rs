//! Static cost estimates for function calls.

use super::size::Range;
use super::{CostEstimator, EntrySize};
use crate::expression::{Call, Constant, Expression, Node};
use crate::functions::Overload;
use crate::runtime_cost::{LIST_CREATE_COST, REGEX_COST, STRING_TRAVERSAL_COST};
use crate::shape::ShapeKind;
use crate::types::Type;

/// Length of the longest regular expression among the named formats of the CEL `format` library, such as
/// `dns1123Label`. Used to estimate the cost of validating a string.
const MAX_FORMAT_REGEX_LEN: f64 = 128.0;
/// Size of an IP address in bytes.
const IP_ADDRESS_SIZE: Range = Range { min: 4, max: 16 };

/// Cost of a call excluding its arguments, and the size of its result if known.
type CallEstimate = (Range, Option<Range>);

impl CostEstimator<'_> {
    pub(super) fn call(&mut self, of: &Expression, call: &Call) -> Range {
        let costs: Vec<Range> = call
            .arguments
            .iter()
            .map(|argument| self.cost(argument))
            .collect();
        if call.name == "dyn"
            && let [argument] = call.arguments.as_slice()
        {
            let size = self.known_size(argument);
            let entry = self.entry(argument);
            let known = self.node_mut(of);
            known.size = size;
            known.entry = entry;
            return costs[0].plus(Range::ONE);
        }

        let target = call.target.as_deref();
        let target_cost = target.map_or(Range::ZERO, |target| self.cost(target));
        let arguments = costs.iter().fold(Range::ZERO, |sum, cost| sum.plus(*cost));
        let mut cost = Range::none();
        let mut result: Option<Range> = None;
        for overload in &call.overloads {
            let (call_cost, size) = match (call.name.as_str(), costs.as_slice()) {
                // Short-circuit evaluation may skip the second operand.
                ("_&&_" | "_||_", [one, other]) => {
                    let min = one.min;
                    (
                        Range {
                            min,
                            ..one.plus(*other)
                        },
                        None,
                    )
                }
                ("_?_:_", [condition, yes, no]) => (
                    condition.plus(yes.union(*no)),
                    self.conditional_size(of, call),
                ),
                _ => {
                    let (call_cost, size) = self.overload(of, call, overload);
                    (call_cost.plus(arguments), size)
                }
            };
            cost = cost.union(call_cost);
            result = match (result, size) {
                (Some(one), Some(other)) => Some(one.union(other)),
                (one, other) => one.or(other),
            };
            if call.name == "_[_]" {
                result = self.index_result_size(of, &call.arguments);
            }
            result = result.or_else(|| self.known_size(of));
        }

        if let Some(size) = result {
            self.node_mut(of).size = Some(size);
        }
        target_cost.plus(cost.or_zero())
    }

    /// Returns the estimated size of the result of `cond ? a : b`, which is a range that covers the sizes of both `a`
    /// and `b`.
    fn conditional_size(&mut self, of: &Expression, call: &Call) -> Option<Range> {
        let [_, yes, no] = call.arguments.as_slice() else {
            return None;
        };
        let entry = self.entries(yes, no);
        self.node_mut(of).entry = entry;
        Some(self.size(yes).union(self.size(no)))
    }

    fn entries(&self, one: &Expression, other: &Expression) -> Option<EntrySize> {
        Some(self.entry(one)?.union(self.entry(other)?))
    }

    /// Returns the size of the element that an index operation yields. If the indexed list or map is input data, also
    /// records the element's schema for this node.
    fn index_result_size(&mut self, of: &Expression, arguments: &[Expression]) -> Option<Range> {
        let within = arguments.first()?;
        let size = self.entry(within).map(|entry| entry.value);
        let shape = match self.node(within).shape.as_deref().map(|shape| &shape.kind) {
            Some(ShapeKind::List(items, _)) => Some(items.clone()),
            Some(ShapeKind::Map(values)) => Some(values.clone()),
            _ => None,
        };
        self.node_mut(of).shape = shape;
        size
    }

    /// Returns the size of the items of a list.
    fn item(&self, list: &Expression) -> Range {
        match self.node(list).shape.as_deref().map(|shape| &shape.kind) {
            Some(ShapeKind::List(items, _)) => Range::up_to(items.max_elements),
            _ => Range::ANY,
        }
    }

    fn overload(&mut self, of: &Expression, call: &Call, overload: &Overload) -> CallEstimate {
        let arguments = &call.arguments;
        let first = call.target.as_deref().or(arguments.first());
        let size = first.map_or(Range::ZERO, |first| self.size(first));
        let second_index = usize::from(call.target.is_none());
        let second = arguments
            .get(second_index)
            .map_or(Range::ZERO, |second| self.size(second));
        let has_parameter_type =
            |index: usize, expected: &Type| overload.arguments.get(index) == Some(expected);
        let text_second = has_parameter_type(1, &Type::String);
        match call.name.as_str() {
            "_+_" => self.estimate_add(of, arguments, overload),
            // Values of the Kubernetes library types, such as quantities and IP addresses, are compared in constant
            // time. The length of the string that they were parsed from does not matter.
            "_==_" if matches!(self.type_of(&arguments[0]), Type::Named(_)) => (Range::ONE, None),
            "_==_" | "_!=_" | "_<_" | "_<=_" | "_>_" | "_>=_" => {
                let compared = matches!(call.name.as_str(), "_==_" | "_!=_")
                    || has_parameter_type(0, &Type::String)
                    || has_parameter_type(0, &Type::Bytes);
                let max = size.max.min(second.max);
                let min = u64::from(max > 0);
                let both = Range { min, max };
                (
                    if compared {
                        both.factor(STRING_TRAVERSAL_COST)
                    } else {
                        Range::ONE
                    },
                    None,
                )
            }
            "@in" if has_parameter_type(1, &Type::list(Type::Param(0))) => (second, None),
            "isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf" => {
                let cost = match first.map(|first| (first, self.type_of(first))) {
                    Some((list, Type::List(of))) if matches!(**of, Type::String | Type::Bytes) => {
                        size.times(Range::ONE.plus(self.item(list).factor(STRING_TRAVERSAL_COST)))
                    }
                    Some((_, Type::List(_))) => size,
                    _ => size.factor(STRING_TRAVERSAL_COST),
                };
                (cost, None)
            }
            "url" | "lowerAscii" | "upperAscii" | "substring" | "trim" => {
                (size.factor(STRING_TRAVERSAL_COST), Some(size))
            }
            "cidr" | "isIP" | "isCIDR" | "quantity" | "isQuantity" | "semver" | "isSemver"
            | "format" => (size.factor(STRING_TRAVERSAL_COST), None),
            "startsWith" | "endsWith" => (second.factor(STRING_TRAVERSAL_COST), None),
            "ip" if has_parameter_type(0, &Type::String) => {
                (size.factor(STRING_TRAVERSAL_COST), None)
            }
            "ip.isCanonical" => (size.factor(2.0 * STRING_TRAVERSAL_COST), None),
            "string" if has_parameter_type(0, &Type::Bytes) => {
                let min = size.min / 4;
                (
                    size.factor(STRING_TRAVERSAL_COST),
                    Some(Range { min, ..size }),
                )
            }
            "bytes" if has_parameter_type(0, &Type::String) => {
                let max = size.max.saturating_mul(4);
                (
                    size.factor(STRING_TRAVERSAL_COST),
                    Some(Range { max, ..size }),
                )
            }
            "strings.quote" => {
                let max = size.max.saturating_mul(2);
                let quoted = Range { max, ..size }.plus(Range::of(2));
                (size.factor(STRING_TRAVERSAL_COST), Some(quoted))
            }
            "replace" => {
                let new = arguments.get(1).map_or(Range::ANY, |new| self.size(new));
                (
                    size.factor(2.0 * STRING_TRAVERSAL_COST),
                    Some(replace_result_size(size, second, new)),
                )
            }
            "split" => {
                let max = arguments.get(1).and_then(int_literal).unwrap_or(size.max);
                (
                    size.factor(2.0 * STRING_TRAVERSAL_COST),
                    Some(Range::up_to(max)),
                )
            }
            "join" => {
                let items = first.map_or(Range::ANY, |list| self.item(list));
                let between = Range {
                    min: size.min.saturating_sub(1),
                    max: size.max.saturating_sub(1),
                };
                let separators = match arguments.first() {
                    Some(separator) => self.size(separator).times(between),
                    None => Range::ZERO,
                };
                let joined = size.times(items).plus(separators);
                (joined.factor(STRING_TRAVERSAL_COST), Some(joined))
            }
            "find" | "findAll" => (regex_match_cost(size, second), Some(Range::up_to(size.max))),
            "matches" => (regex_match_cost(size, second), None),
            "contains" => (
                size.factor(STRING_TRAVERSAL_COST)
                    .times(second.factor(STRING_TRAVERSAL_COST)),
                None,
            ),
            "containsIP" | "containsCIDR" => {
                let mut cost = IP_ADDRESS_SIZE
                    .plus(IP_ADDRESS_SIZE)
                    .factor(STRING_TRAVERSAL_COST);
                if call.name == "containsCIDR" {
                    cost = cost
                        .plus(IP_ADDRESS_SIZE.factor(STRING_TRAVERSAL_COST))
                        .plus(Range::ONE);
                }
                if text_second {
                    cost = cost.plus(second.factor(STRING_TRAVERSAL_COST));
                }
                (cost, None)
            }
            "validate" => (
                second
                    .factor(STRING_TRAVERSAL_COST)
                    .factor(MAX_FORMAT_REGEX_LEN * REGEX_COST),
                None,
            ),
            "slice" => {
                let start = arguments.first().and_then(int_literal).unwrap_or(0);
                let end = arguments.get(1).and_then(int_literal).unwrap_or(size.max);
                list_creation_cost(Range::of(end.saturating_sub(start)), 1.0)
            }
            "lists.range" => {
                let count = arguments.first().and_then(int_literal).unwrap_or(u64::MAX);
                list_creation_cost(Range::of(count), 1.0)
            }
            "reverse" => list_creation_cost(size, 1.0),
            "flatten" => {
                let depth = match arguments.first() {
                    Some(depth) => int_literal(depth).unwrap_or(u64::MAX),
                    None => 1,
                };
                list_creation_cost(size, depth as f64)
            }
            "distinct" => list_creation_cost(size.times(size), 2.0),
            "sort" => list_creation_cost(size.times(size), comparison_cost(overload, 0)),
            "@sortByAssociatedKeys" => {
                list_creation_cost(second.times(second), comparison_cost(overload, 1))
            }
            "sets.contains" | "sets.intersects" => (size.times(second).plus(Range::ONE), None),
            "sets.equivalent" => {
                let both = size.times(second).factor(2.0);
                (both.plus(Range::ONE), None)
            }
            _ => (Range::ONE, None),
        }
    }

    /// Estimates the `+` operator, which concatenates strings, bytes and lists.
    fn estimate_add(
        &mut self,
        of: &Expression,
        arguments: &[Expression],
        overload: &Overload,
    ) -> CallEstimate {
        let [one, other] = arguments else {
            return (Range::ONE, None);
        };
        let list = match overload.result {
            Type::String | Type::Bytes => false,
            Type::List(_) => true,
            _ => return (Range::ONE, None),
        };
        let size = self.size(one).plus(self.size(other));
        if let Some(entry) = self.entries(one, other) {
            self.node_mut(of).entry = Some(entry);
        }
        let cost = if list {
            Range::ONE
        } else {
            size.factor(STRING_TRAVERSAL_COST)
        };
        (cost, Some(size))
    }
}

/// Returns the cost of matching a string against a regular expression. An empty string has a nonzero cost.
fn regex_match_cost(text: Range, pattern: Range) -> Range {
    let text = text.plus(Range::ONE).factor(STRING_TRAVERSAL_COST);
    text.times(pattern.factor(REGEX_COST))
}

/// Estimates a function that creates a list.
fn list_creation_cost(items: Range, each: f64) -> CallEstimate {
    let cost = items.factor(each).plus(Range::of(1 + LIST_CREATE_COST));
    (cost, Some(items))
}

/// Returns the estimated cost per pair of list items for a function that compares each item with every other item. Each
/// pair is compared twice, once in each order.
fn comparison_cost(overload: &Overload, argument: usize) -> f64 {
    match overload.arguments.get(argument) {
        Some(Type::List(of)) if matches!(**of, Type::String | Type::Bytes) => {
            2.0 + STRING_TRAVERSAL_COST
        }
        _ => 2.0,
    }
}

/// Returns the value of an integer literal, with negative values clamped to 0.
fn int_literal(of: &Expression) -> Option<u64> {
    match of.node {
        Node::Constant(Constant::Int(number)) => Some(u64::try_from(number).unwrap_or(0)),
        _ => None,
    }
}

/// Estimates the length of the string that the CEL function `replace` returns. For the maximum, the search string is
/// assumed to be as short as possible and to match as often as it fits into the text. The replacement is assumed to be
/// as long as possible.
fn replace_result_size(text: Range, old: Range, new: Range) -> Range {
    let side = |text: u64, old: u64, keeps: bool| match old {
        // The empty string matches before and after every character.
        0 => (text.saturating_add(1), text),
        _ if keeps => (0, text),
        _ => (text.div_ceil(old), 0),
    };
    let (max, max_kept) = side(text.max, old.min, new.max <= old.min);
    let (min, min_kept) = side(text.min, old.max, old.max <= new.min);
    let count = Range { min, max };
    let result_size = Range {
        min: min_kept,
        max: max_kept,
    };
    count.times(new).plus(result_size)
}
