//! Evaluates an expression that was checked before.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::collection::Map;
use super::expression::{Call, Constant, Expression, Fold, Node, SUM};
use super::library::{find, index, unfit};
use super::meter::{Fault, Meter};
use super::runtime_cost;
use super::value::{Answer, Key, Text, Value};

/// What names mean at one place, the innermost last. The sum of a loop can be a fault, which a later item may undo.
pub struct Evaluation<'a, 'm> {
    names: Vec<(&'a str, Answer<'a>)>,
    meter: &'m Meter,
}

impl<'a, 'm> Evaluation<'a, 'm> {
    pub fn new(names: Vec<(&'a str, Answer<'a>)>, meter: &'m Meter) -> Evaluation<'a, 'm> {
        Evaluation { names, meter }
    }

    pub fn run(&mut self, of: &'a Expression) -> Answer<'a> {
        match &of.node {
            Node::Constant(constant) => Ok(read(constant)),
            Node::Name(name) => {
                self.meter.charge(1)?;
                self.named(name)
            }
            Node::Field { of, name, asks } => {
                let value = self.run(of)?;
                let key = Value::Text(Text::Given(name));
                if *asks {
                    return Ok(Value::Bool(find(&value, &key)?.is_some()));
                }
                self.meter.charge(1)?;
                index(&value, &key)
            }
            Node::Call(call) => self.call(call),
            Node::List(items) => self.list(items),
            Node::Map(entries) => self.map(entries),
            Node::Message { fields, .. } => self.message(fields),
            Node::Fold(fold) => self.fold(fold),
        }
    }

    fn named(&self, name: &str) -> Answer<'a> {
        let found = self.names.iter().rev().find(|(known, _)| *known == name);
        match found {
            Some((_, value)) => value.clone(),
            None => match super::check::type_name(name) {
                Some(name) => Ok(Value::Type(name)),
                None => Err(Fault::Error(format!("no such attribute(s): {name}"))),
            },
        }
    }

    fn call(&mut self, call: &'a Call) -> Answer<'a> {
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
                    other => unfit(call, &[other]),
                };
            }
            ("@not_strictly_false", [of]) => {
                let value = match self.run(of) {
                    Err(Fault::Costly) => return Err(Fault::Costly),
                    Ok(Value::Bool(value)) => value,
                    _ => true,
                };
                self.meter.charge(1)?;
                return Ok(Value::Bool(value));
            }
            ("_?._", [of, name]) => {
                let (of, name) = (self.run(of)?, self.run(name)?);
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
            // What a loop collects is handed over, so that it can grow without being copied.
            let grows = index == 0 && matches!(call.name.as_str(), "_+_" | "cel.@mapInsert");
            values.push(match &argument.node {
                Node::Name(name) if grows && name == SUM => self.take()?,
                _ => self.run(argument)?,
            });
        }
        self.meter.charge(runtime_cost::before(call, &values))?;
        let Some(overload) = call.overloads.first() else {
            return unfit(call, &values);
        };
        let result = (overload.run)(call, values, self.meter)?;
        match runtime_cost::after(call, &result) {
            0 => {}
            cost => self.meter.charge(cost)?,
        }
        Ok(result)
    }

    /// The sum of the innermost loop, which gets a new one after this step.
    fn take(&mut self) -> Answer<'a> {
        self.meter.charge(1)?;
        match self.names.iter_mut().rev().find(|(name, _)| *name == SUM) {
            Some((_, sum)) => std::mem::replace(sum, Ok(Value::Null)),
            None => Err(Fault::error("no such attribute(s)")),
        }
    }

    /// Either operand can settle the result, whatever is wrong with the other.
    fn logic(
        &mut self,
        call: &Call,
        one: &'a Expression,
        other: &'a Expression,
        settles: bool,
    ) -> Answer<'a> {
        let mut fault = None;
        for operand in [one, other] {
            match self.run(operand) {
                Ok(Value::Bool(value)) if value == settles => return Ok(Value::Bool(value)),
                Ok(Value::Bool(_)) => {}
                Ok(value) => fault = fault.or(unfit(call, &[value]).err()),
                Err(Fault::Costly) => return Err(Fault::Costly),
                Err(error) => fault = fault.or(Some(error)),
            }
        }
        match fault {
            Some(fault) => Err(fault),
            None => Ok(Value::Bool(!settles)),
        }
    }

    fn list(&mut self, items: &'a [(Expression, bool)]) -> Answer<'a> {
        let constant = |(item, _): &(Expression, bool)| matches!(item.node, Node::Constant(_));
        if !items.iter().all(constant) {
            self.meter.charge(runtime_cost::LIST)?;
        }
        let mut values = Vec::with_capacity(items.len());
        for (item, maybe) in items {
            match (self.run(item)?, maybe) {
                (Value::Optional(value), true) => values.extend(value.map(Rc::unwrap_or_clone)),
                (value, _) => values.push(value),
            }
        }
        Ok(Value::list(values))
    }

    fn map(&mut self, entries: &'a [(Expression, Expression, bool)]) -> Answer<'a> {
        self.meter.charge(runtime_cost::MAP)?;
        let mut made = BTreeMap::new();
        for (key, value, maybe) in entries {
            let (key, value) = (self.run(key)?, self.run(value)?);
            let Some(value) = there(value, *maybe) else {
                continue;
            };
            let Some(identity) = key.key() else {
                let found = key.type_name();
                return Err(Fault::Error(format!("unsupported key type: {found}")));
            };
            made.insert(identity, (key, value));
        }
        Ok(Value::Map(Map::Made(Rc::new(made))))
    }

    /// A part of an object as a map of its fields.
    fn message(&mut self, fields: &'a [(String, Expression, bool)]) -> Answer<'a> {
        self.meter.charge(runtime_cost::OBJECT)?;
        let mut made = BTreeMap::new();
        for (name, value, maybe) in fields {
            if let Some(value) = there(self.run(value)?, *maybe) {
                let name = Text::Given(name);
                made.insert(Key::Text(name.clone()), (Value::Text(name), value));
            }
        }
        Ok(Value::Map(Map::Made(Rc::new(made))))
    }

    fn fold(&mut self, fold: &'a Fold) -> Answer<'a> {
        let depth = self.names.len();
        let answer = self.repeat(fold);
        self.names.truncate(depth);
        answer
    }

    fn repeat(&mut self, fold: &'a Fold) -> Answer<'a> {
        let range = self.run(&fold.range)?;
        let first = self.run(&fold.first)?;
        self.names.push((fold.sum.as_str(), Ok(first)));
        let keys = match &range {
            Value::Map(map) => map.keys(),
            _ => Vec::new(),
        };
        let count = match &range {
            Value::List(list) => list.len(),
            Value::Map(_) => keys.len(),
            other => {
                let found = other.type_name();
                return Err(Fault::Error(format!(
                    "got '{found}', expected iterable type"
                )));
            }
        };
        let sum = self.names.len() - 1;
        for at in 0..count {
            let (item, value) = match &range {
                Value::List(list) => {
                    let item = list.get(at).unwrap_or(Ok(Value::Null))?;
                    match &fold.value {
                        Some(_) => (Value::Int(at as i64), Some(item)),
                        None => (item, None),
                    }
                }
                map => {
                    let key = keys.get(at).cloned().unwrap_or(Value::Null);
                    let value = match &fold.value {
                        Some(_) => Some(index(map, &key)?),
                        None => None,
                    };
                    (key, value)
                }
            };
            self.names.push((fold.item.as_str(), Ok(item)));
            if let (Some(name), Some(value)) = (&fold.value, value) {
                self.names.push((name.as_str(), Ok(value)));
            }
            if matches!(self.run(&fold.goes_on)?, Value::Bool(false)) {
                break;
            }
            let step = self.run(&fold.step);
            if matches!(step, Err(Fault::Costly)) {
                return step;
            }
            self.names.truncate(sum + 1);
            self.names[sum].1 = step;
        }
        self.names.truncate(sum + 1);
        self.run(&fold.result)
    }
}

/// What an entry gets, where optionals without a value may leave it out.
fn there(value: Value<'_>, maybe: bool) -> Option<Value<'_>> {
    match (value, maybe) {
        (Value::Optional(value), true) => value.map(Rc::unwrap_or_clone),
        (value, _) => Some(value),
    }
}

fn read(constant: &Constant) -> Value<'_> {
    match constant {
        Constant::Null => Value::Null,
        Constant::Bool(value) => Value::Bool(*value),
        Constant::Int(number) => Value::Int(*number),
        Constant::Uint(number) => Value::Uint(*number),
        Constant::Double(number) => Value::Double(*number),
        Constant::Text(text) => Value::Text(Text::Given(text)),
        Constant::Bytes(bytes) => Value::Bytes(bytes.as_slice().into()),
    }
}
