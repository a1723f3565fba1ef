//! CEL interpreter: evaluates a type-checked expression.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::collection::Map;
use super::expression::{ACCUMULATOR, Call, Comprehension, Constant, Expression, Node};
use super::library::{find, index, no_such_overload};
use super::meter::{EvalError, Meter};
use super::runtime_cost;
use super::value::{CelString, EvalResult, Key, Value};

/// The state of one evaluation of a CEL expression. `names` holds the variables in scope, innermost last. Each variable
/// holds a `Result`, because the accumulator of a macro such as `exists` can hold an error that a later iteration
/// replaces with a value.
pub struct Evaluation<'a, 'm> {
    names: Vec<(&'a str, EvalResult<'a>)>,
    meter: &'m Meter,
}

impl<'a, 'm> Evaluation<'a, 'm> {
    pub fn new(names: Vec<(&'a str, EvalResult<'a>)>, meter: &'m Meter) -> Evaluation<'a, 'm> {
        Evaluation { names, meter }
    }

    pub fn run(&mut self, of: &'a Expression) -> EvalResult<'a> {
        match &of.node {
            Node::Constant(constant) => Ok(constant_value(constant)),
            Node::Ident(name) => {
                self.meter.charge(1)?;
                self.lookup(name)
            }
            Node::Field {
                of,
                name,
                test_only,
            } => {
                let value = self.run(of)?;
                let key = Value::String(CelString::Borrowed(name));
                if *test_only {
                    return Ok(Value::Bool(find(&value, &key)?.is_some()));
                }
                self.meter.charge(1)?;
                index(&value, &key)
            }
            Node::Call(call) => self.call(call),
            Node::List(items) => self.list(items),
            Node::Map(entries) => self.map(entries),
            Node::Message { fields, .. } => self.message(fields),
            Node::Comprehension(fold) => self.comprehension(fold),
        }
    }

    fn lookup(&self, name: &str) -> EvalResult<'a> {
        let found = self.names.iter().rev().find(|(known, _)| *known == name);
        match found {
            Some((_, value)) => value.clone(),
            None => match super::check::type_name(name) {
                Some(name) => Ok(Value::Type(name)),
                None => Err(EvalError::Error(format!("no such attribute(s): {name}"))),
            },
        }
    }

    fn call(&mut self, call: &'a Call) -> EvalResult<'a> {
        let arguments = &call.arguments;
        if let (Some(target), "or" | "orValue", [otherwise]) =
            (&call.target, call.name.as_str(), arguments.as_slice())
        {
            return match self.run(target)? {
                Value::Optional(None) => self.run(otherwise),
                Value::Optional(Some(value)) if call.name == "orValue" => {
                    Ok(Rc::unwrap_or_clone(value))
                }
                value => Ok(value),
            };
        }

        match (call.name.as_str(), arguments.as_slice()) {
            ("_&&_", [one, other]) => return self.logic(call, one, other, false),
            ("_||_", [one, other]) => return self.logic(call, one, other, true),
            ("_?_:_", [condition, yes, no]) => {
                return match self.run(condition)? {
                    Value::Bool(true) => self.run(yes),
                    Value::Bool(false) => self.run(no),
                    other => no_such_overload(call, &[other]),
                };
            }
            ("@not_strictly_false", [of]) => {
                let value = match self.run(of) {
                    Err(EvalError::CostLimitExceeded) => return Err(EvalError::CostLimitExceeded),
                    Ok(Value::Bool(value)) => value,
                    _ => true,
                };
                self.meter.charge(1)?;
                return Ok(Value::Bool(value));
            }
            ("_?._", [of, name]) => {
                let of = self.run(of)?;
                let name = self.run(name)?;
                self.meter.charge(1)?;
                return Ok(find(&of, &name)?.map_or(Value::Optional(None), Value::some));
            }
            _ => {}
        }

        let mut values = Vec::with_capacity(arguments.len() + 1);
        if let Some(target) = &call.target {
            values.push(self.run(target)?);
        }
        for (index, argument) in arguments.iter().enumerate() {
            // Macros such as `map` build their result by appending to an accumulator variable. Move the value out of
            // that variable, so that appending does not copy it.
            let grows = index == 0 && matches!(call.name.as_str(), "_+_" | "cel.@mapInsert");
            values.push(match &argument.node {
                Node::Ident(name) if grows && name == ACCUMULATOR => self.take_accumulator()?,
                _ => self.run(argument)?,
            });
        }

        self.meter
            .charge(runtime_cost::cost_before_call(call, &values))?;
        let Some(overload) = call.overloads.first() else {
            return no_such_overload(call, &values);
        };
        let result = (overload.run)(call, values, self.meter)?;
        match runtime_cost::cost_after_call(call, &result) {
            0 => {}
            cost => self.meter.charge(cost)?,
        }
        Ok(result)
    }

    /// Takes the partial result out of the accumulator variable of the innermost comprehension (CEL loop), leaving
    /// null. The loop stores the next partial result there at the end of the iteration.
    fn take_accumulator(&mut self) -> EvalResult<'a> {
        self.meter.charge(1)?;
        match self
            .names
            .iter_mut()
            .rev()
            .find(|(name, _)| *name == ACCUMULATOR)
        {
            Some((_, accumulator)) => std::mem::replace(accumulator, Ok(Value::Null)),
            None => Err(EvalError::error("no such attribute(s)")),
        }
    }

    /// Evaluates `&&` or `||`. Either operand can determine the result, even if the other one is an error.
    fn logic(
        &mut self,
        call: &Call,
        one: &'a Expression,
        other: &'a Expression,
        short_circuit_value: bool,
    ) -> EvalResult<'a> {
        let mut first_error = None;
        for operand in [one, other] {
            match self.run(operand) {
                Ok(Value::Bool(value)) if value == short_circuit_value => {
                    return Ok(Value::Bool(value));
                }
                Ok(Value::Bool(_)) => {}
                Ok(value) => first_error = first_error.or(no_such_overload(call, &[value]).err()),
                Err(EvalError::CostLimitExceeded) => return Err(EvalError::CostLimitExceeded),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        match first_error {
            Some(first_error) => Err(first_error),
            None => Ok(Value::Bool(!short_circuit_value)),
        }
    }

    fn list(&mut self, items: &'a [(Expression, bool)]) -> EvalResult<'a> {
        let constant = |(item, _): &(Expression, bool)| matches!(item.node, Node::Constant(_));
        if !items.iter().all(constant) {
            self.meter.charge(runtime_cost::LIST_CREATE_COST)?;
        }
        let mut values = Vec::with_capacity(items.len());
        for (item, is_optional) in items {
            match (self.run(item)?, is_optional) {
                (Value::Optional(value), true) => values.extend(value.map(Rc::unwrap_or_clone)),
                (value, _) => values.push(value),
            }
        }
        Ok(Value::list(values))
    }

    fn map(&mut self, entries: &'a [(Expression, Expression, bool)]) -> EvalResult<'a> {
        self.meter.charge(runtime_cost::MAP_CREATE_COST)?;
        let mut fields_by_key = BTreeMap::new();
        for (key, value, is_optional) in entries {
            let key = self.run(key)?;
            let value = self.run(value)?;
            let Some(value) = entry_value(value, *is_optional) else {
                continue;
            };
            let Some(identity) = key.key() else {
                let found = key.type_name();
                return Err(EvalError::Error(format!("unsupported key type: {found}")));
            };
            fields_by_key.insert(identity, (key, value));
        }
        Ok(Value::Map(Map::Owned(Rc::new(fields_by_key))))
    }

    /// Evaluates a message literal to a map of its fields.
    fn message(&mut self, fields: &'a [(String, Expression, bool)]) -> EvalResult<'a> {
        self.meter.charge(runtime_cost::OBJECT_CREATE_COST)?;
        let mut fields_by_key = BTreeMap::new();
        for (name, value, is_optional) in fields {
            if let Some(value) = entry_value(self.run(value)?, *is_optional) {
                let name = CelString::Borrowed(name);
                fields_by_key.insert(Key::String(name.clone()), (Value::String(name), value));
            }
        }
        Ok(Value::Map(Map::Owned(Rc::new(fields_by_key))))
    }

    fn comprehension(&mut self, fold: &'a Comprehension) -> EvalResult<'a> {
        let depth = self.names.len();
        let result = self.iterate(fold);
        self.names.truncate(depth);
        result
    }

    fn iterate(&mut self, fold: &'a Comprehension) -> EvalResult<'a> {
        let range = self.run(&fold.range)?;
        let first = self.run(&fold.accu_init)?;
        self.names.push((fold.accu_var.as_str(), Ok(first)));
        let keys = match &range {
            Value::Map(map) => map.keys(),
            _ => Vec::new(),
        };
        let count = match &range {
            Value::List(list) => list.len(),
            Value::Map(_) => keys.len(),
            other => {
                let found = other.type_name();
                return Err(EvalError::Error(format!(
                    "got '{found}', expected iterable type"
                )));
            }
        };

        let accumulator = self.names.len() - 1;
        for at in 0..count {
            let (item, value) = match &range {
                Value::List(list) => {
                    let item = list.get(at).unwrap_or(Ok(Value::Null))?;
                    match &fold.iter_var2 {
                        Some(_) => (Value::Int(at as i64), Some(item)),
                        None => (item, None),
                    }
                }
                map => {
                    let key = keys.get(at).cloned().unwrap_or(Value::Null);
                    let value = match &fold.iter_var2 {
                        Some(_) => Some(index(map, &key)?),
                        None => None,
                    };
                    (key, value)
                }
            };
            self.names.push((fold.iter_var.as_str(), Ok(item)));
            if let Some(name) = &fold.iter_var2
                && let Some(value) = value
            {
                self.names.push((name.as_str(), Ok(value)));
            }
            if matches!(self.run(&fold.condition)?, Value::Bool(false)) {
                break;
            }

            let step = self.run(&fold.step);
            if matches!(step, Err(EvalError::CostLimitExceeded)) {
                return step;
            }
            self.names.truncate(accumulator + 1);
            self.names[accumulator].1 = step;
        }
        self.names.truncate(accumulator + 1);
        self.run(&fold.result)
    }
}

/// Returns the value to store for one entry of a list, map or message literal. Returns `None` if the entry uses the
/// optional syntax, as in `[?x]`, and the optional has no value.
fn entry_value(value: Value<'_>, is_optional: bool) -> Option<Value<'_>> {
    match (value, is_optional) {
        (Value::Optional(value), true) => value.map(Rc::unwrap_or_clone),
        (value, _) => Some(value),
    }
}

fn constant_value(constant: &Constant) -> Value<'_> {
    match constant {
        Constant::Null => Value::Null,
        Constant::Bool(value) => Value::Bool(*value),
        Constant::Int(number) => Value::Int(*number),
        Constant::Uint(number) => Value::Uint(*number),
        Constant::Double(number) => Value::Double(*number),
        Constant::String(text) => Value::String(CelString::Borrowed(text)),
        Constant::Bytes(bytes) => Value::Bytes(bytes.as_slice().into()),
    }
}
