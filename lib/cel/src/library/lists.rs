//! The CEL list and set libraries: searching, sorting, slicing and set comparisons.

use std::cmp::Ordering;
use std::rc::Rc;

use super::no_such_overload;
use crate::collection::{Entries, List, Map};
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::types::Type;
use crate::value::{EvalResult, Value};

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, meter: &Meter) -> EvalResult<'a> {
    match (call.name.as_str(), values.as_slice()) {
        ("lists.range", [Value::Int(count)]) => {
            let count = (*count).max(0);
            meter.allocate_items(usize::try_from(count).unwrap_or(usize::MAX))?;
            Ok(Value::list((0..count).map(Value::Int).collect()))
        }
        ("indexOf", [Value::List(list), item]) => {
            let found = list.position(item, meter)?;
            Ok(Value::Int(found.map_or(-1, |at| at as i64)))
        }
        ("lastIndexOf", [Value::List(list), item]) => {
            let items = list.all()?;
            for (index, found) in items.iter().enumerate().rev() {
                if found.equals(item, meter)? {
                    return Ok(Value::Int(index as i64));
                }
            }
            Ok(Value::Int(-1))
        }
        ("slice", [Value::List(list), Value::Int(start), Value::Int(end)]) => {
            meter.allocate_items(list.len())?;
            slice(list, *start, *end)
        }
        ("flatten", [Value::List(list), depth @ ..]) => {
            let depth = match depth {
                [Value::Int(depth)] if *depth < 0 => {
                    return Err(EvalError::error("level must be non-negative"));
                }
                [Value::Int(depth)] => *depth,
                _ => 1,
            };
            let mut flat = Vec::new();
            flatten(list, depth, &mut flat, meter)?;
            Ok(Value::list(flat))
        }
        ("@sortByAssociatedKeys", [Value::List(list), Value::List(keys)]) => {
            meter.allocate_items(list.len())?;
            let sorted = sort_by_keys(list.all()?.into_iter().zip(keys.all()?).collect())?;
            Ok(Value::list(sorted))
        }
        ("sets.contains", [Value::List(list), Value::List(subset)]) => {
            contains_all(list, subset, meter).map(Value::Bool)
        }
        ("sets.equivalent", [Value::List(one), Value::List(other)]) => Ok(Value::Bool(
            contains_all(one, other, meter)? && contains_all(other, one, meter)?,
        )),
        ("sets.intersects", [Value::List(one), Value::List(other)]) => {
            for item in one.all()? {
                if other.contains(&item, meter)? {
                    return Ok(Value::Bool(true));
                }
            }
            Ok(Value::Bool(false))
        }
        ("cel.@mapInsert", _) => insert(call, values),
        (name, [Value::List(list)]) => run_unary(call, name, list, meter),
        _ => no_such_overload(call, &values),
    }
}

/// Implements the functions whose only argument is a list.
fn run_unary<'a>(call: &Call, name: &str, list: &List<'a>, meter: &Meter) -> EvalResult<'a> {
    meter.allocate_items(list.len())?;
    let mut items = list.all()?;
    match name {
        "isSorted" => {
            for pair in items.windows(2) {
                if order(&pair[0], &pair[1])?.is_gt() {
                    return Ok(Value::Bool(false));
                }
            }
            Ok(Value::Bool(true))
        }
        "max" | "min" => {
            let better = if name == "max" {
                Ordering::Greater
            } else {
                Ordering::Less
            };
            let mut items = items.into_iter();
            let Some(mut best) = items.next() else {
                return Err(EvalError::Error(format!("{name} called on empty list")));
            };
            for item in items {
                if order(&item, &best)? == better {
                    best = item;
                }
            }
            Ok(best)
        }
        "sum" => {
            let zero = match call.overloads.first().map(|overload| &overload.result) {
                Some(Type::Uint) => Value::Uint(0),
                Some(Type::Double) => Value::Double(0.0),
                Some(Type::Duration) => Value::Duration(0),
                _ => Value::Int(0),
            };
            items.into_iter().try_fold(zero, add)
        }
        "sort" => {
            let keyed = items.iter().cloned().zip(items.iter().cloned()).collect();
            Ok(Value::list(sort_by_keys(keyed)?))
        }
        "reverse" => {
            items.reverse();
            Ok(Value::list(items))
        }
        "distinct" => {
            let mut distinct: Vec<Value<'a>> = Vec::new();
            'items: for item in items {
                for existing in &distinct {
                    if existing.equals(&item, meter)? {
                        continue 'items;
                    }
                }
                distinct.push(item);
            }
            Ok(Value::list(distinct))
        }
        _ => no_such_overload(call, &[Value::List(list.clone())]),
    }
}

fn order(one: &Value<'_>, other: &Value<'_>) -> Result<Ordering, EvalError> {
    one.compare(other)
        .ok_or_else(|| EvalError::error("list elements must be comparable"))
}

fn add<'a>(one: Value<'a>, other: Value<'a>) -> EvalResult<'a> {
    let sum = match (&one, &other) {
        (Value::Int(one), Value::Int(other)) => one.checked_add(*other).map(Value::Int),
        (Value::Uint(one), Value::Uint(other)) => one.checked_add(*other).map(Value::Uint),
        (Value::Duration(one), Value::Duration(other)) => {
            one.checked_add(*other).map(Value::Duration)
        }
        (Value::Double(one), Value::Double(other)) => Some(Value::Double(one + other)),
        _ => return Err(EvalError::NoSuchOverload("no such overload".to_owned())),
    };
    sum.ok_or_else(|| EvalError::error("integer overflow"))
}

fn slice<'a>(list: &List<'a>, start: i64, end: i64) -> EvalResult<'a> {
    let length = list.len();
    let reason = if start < 0 || end < 0 {
        "negative indexes not supported".to_owned()
    } else if start > end {
        "start index must be less than or equal to end index".to_owned()
    } else if end > length as i64 {
        format!("list is length {length}")
    } else {
        let items = list.all()?.into_iter();
        let sliced = items.skip(start as usize).take((end - start) as usize);
        return Ok(Value::list(sliced.collect()));
    };
    Err(EvalError::Error(format!(
        "cannot slice({start}, {end}), {reason}"
    )))
}

fn flatten<'a>(
    list: &List<'a>,
    depth: i64,
    flat: &mut Vec<Value<'a>>,
    meter: &Meter,
) -> Result<(), EvalError> {
    for item in list.all()? {
        meter.allocate_items(1)?;
        match &item {
            Value::List(inner) if depth > 0 => flatten(inner, depth - 1, flat, meter)?,
            _ => flat.push(item),
        }
    }
    Ok(())
}

/// Sorts `(item, key)` pairs by key and returns the items.
fn sort_by_keys<'a>(mut keyed: Vec<(Value<'a>, Value<'a>)>) -> Result<Vec<Value<'a>>, EvalError> {
    if let [(_, first), rest @ ..] = keyed.as_slice() {
        for (_, key) in rest {
            // Sorting requires a total order, so verify first that all keys are comparable.
            if key.type_name() != first.type_name() {
                return Err(EvalError::error("list elements must have the same type"));
            }
            order(first, key)?;
        }
    }
    keyed.sort_by(|(_, one), (_, other)| one.compare(other).unwrap_or(Ordering::Equal));
    Ok(keyed.into_iter().map(|(item, _)| item).collect())
}

fn contains_all<'a>(list: &List<'a>, subset: &List<'a>, meter: &Meter) -> Result<bool, EvalError> {
    for item in subset.all()? {
        if !list.contains(&item, meter)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Implements the internal function `cel.@mapInsert`, which macros use to build a map. The first argument is the map to
/// extend. It is followed by either a key and a value, or another map whose entries are all added.
fn insert<'a>(call: &Call, mut values: Vec<Value<'a>>) -> EvalResult<'a> {
    if values.is_empty() || !matches!(values[0], Value::Map(Map::Owned(_))) {
        return no_such_overload(call, &values);
    }
    let added = values.split_off(1);
    let Some(Value::Map(Map::Owned(entries))) = values.pop() else {
        return no_such_overload(call, &added);
    };
    let mut entries: Entries<'a> = Rc::unwrap_or_clone(entries);
    let pairs = match added.as_slice() {
        [key, value] => vec![(key.clone(), value.clone())],
        [Value::Map(map)] => {
            let mut pairs = Vec::new();
            for key in map.keys() {
                if let Some(value) = map.find(&key)? {
                    pairs.push((key, value));
                }
            }
            pairs
        }
        _ => return no_such_overload(call, &added),
    };
    for (key, value) in pairs {
        let Some(identity) = key.key() else {
            return Err(EvalError::Error(format!(
                "unsupported key type: {}",
                key.type_name()
            )));
        };
        if entries.contains_key(&identity) {
            return Err(EvalError::error("insert failed: key already exists"));
        }
        entries.insert(identity, (key, value));
    }
    Ok(Value::Map(Map::Owned(Rc::new(entries))))
}
