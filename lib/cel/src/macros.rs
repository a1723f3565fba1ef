//! What looks like a function and is a loop: `all`, `map`, `has` and their like.

use super::Problem;
use super::expression::{Constant, Expression, Fold, Node, SUM};
use super::make::{Maker, Parsed};

/// The name of an item that nobody asks for.
const UNUSED: &str = "#unused";
/// What `sortBy` calls the list it sorts.
const SORTED: &str = "@sorted";

/// `name(arguments)`: a call, unless it is a macro.
pub fn global(maker: &mut Maker, at: usize, name: &str, mut arguments: Vec<Expression>) -> Parsed {
    if name != "has" || arguments.len() != 1 {
        return maker.call(at, name, arguments);
    }
    let asked = arguments.swap_remove(0);
    match asked.node {
        Node::Field {
            of,
            name,
            asks: false,
        } => {
            let asks = true;
            maker.make(at, Node::Field { of, name, asks })
        }
        _ => Err(Problem::new(asked.at, "invalid argument to has() macro")),
    }
}

/// `target.name(arguments)`: a call, unless it is a macro.
pub fn member(
    maker: &mut Maker,
    at: usize,
    target: Expression,
    name: &str,
    arguments: Vec<Expression>,
) -> Parsed {
    let count = arguments.len();
    match (name, count) {
        ("all" | "exists" | "exists_one" | "existsOne" | "filter" | "map", 2) | ("map", 3) => {
            one(maker, at, target, name, arguments)
        }
        ("all" | "exists" | "exists_one" | "existsOne", 3)
        | ("transformList" | "transformMap" | "transformMapEntry", 3 | 4) => {
            two(maker, at, target, name, arguments)
        }
        ("optMap" | "optFlatMap", 2) => optional(maker, at, target, name, arguments),
        ("sortBy", 2) => sort_by(maker, at, target, arguments),
        ("bind", 3) if matches!(&target.node, Node::Name(name) if name == "cel") => {
            named(maker, at, target, arguments)
        }
        _ => maker.member(at, target, name, arguments),
    }
}

fn variable(of: &Expression) -> Parsed<String> {
    match &of.node {
        Node::Name(name) => Ok(name.clone()),
        _ => Err(Problem::new(of.at, "argument must be a simple name")),
    }
}

/// A macro that names the items.
fn one(
    maker: &mut Maker,
    at: usize,
    range: Expression,
    name: &str,
    mut arguments: Vec<Expression>,
) -> Parsed {
    let body = arguments.split_off(1);
    let item = variable(&arguments[0])?;
    let steps = match name {
        "map" => collect(maker, at, body)?,
        "filter" => {
            let kept = maker.name(at, &item)?;
            let condition = body.into_iter().next();
            collect(maker, at, condition.into_iter().chain([kept]).collect())?
        }
        _ => quantify(maker, at, name, body)?,
    };
    fold(maker, at, range, item, None, steps)
}

/// A macro that names indexes or keys, and the items.
fn two(
    maker: &mut Maker,
    at: usize,
    range: Expression,
    name: &str,
    mut arguments: Vec<Expression>,
) -> Parsed {
    let body = arguments.split_off(2);
    let (key, value) = (variable(&arguments[0])?, variable(&arguments[1])?);
    if key == value {
        let why = format!("duplicate variable name: {key}");
        return Err(Problem::new(arguments[1].at, why));
    }
    let steps = match name {
        "transformList" => collect(maker, at, body)?,
        "transformMap" => {
            let key = maker.name(at, &key)?;
            insert(maker, at, Some(key), body)?
        }
        "transformMapEntry" => insert(maker, at, None, body)?,
        _ => quantify(maker, at, name, body)?,
    };
    fold(maker, at, range, key, Some(value), steps)
}

/// What a loop starts with, the condition to go on, its step and its result.
struct Steps {
    first: Expression,
    goes_on: Expression,
    step: Expression,
    result: Expression,
}

fn fold(
    maker: &mut Maker,
    at: usize,
    range: Expression,
    item: String,
    value: Option<String>,
    steps: Steps,
) -> Parsed {
    maker.make(
        at,
        Node::Fold(Box::new(Fold {
            range,
            item,
            value,
            sum: SUM.to_owned(),
            first: steps.first,
            goes_on: steps.goes_on,
            step: steps.step,
            result: steps.result,
        })),
    )
}

/// The last expression of a macro's body, and the condition before it.
fn transform(at: usize, mut body: Vec<Expression>) -> Parsed<(Option<Expression>, Expression)> {
    match body.pop() {
        Some(last) => Ok((body.pop(), last)),
        None => Err(Problem::new(at, "macro without a body")),
    }
}

/// `condition ? step : sum`
fn only_if(
    maker: &mut Maker,
    at: usize,
    condition: Option<Expression>,
    step: Expression,
) -> Parsed {
    match condition {
        None => Ok(step),
        Some(condition) => {
            let unchanged = maker.name(at, SUM)?;
            maker.call(at, "_?_:_", vec![condition, step, unchanged])
        }
    }
}

/// Items into a list.
fn collect(maker: &mut Maker, at: usize, body: Vec<Expression>) -> Parsed<Steps> {
    let (condition, item) = transform(at, body)?;
    let sum = maker.name(at, SUM)?;
    let added = maker.make(at, Node::List(vec![(item, false)]))?;
    let step = maker.call(at, "_+_", vec![sum, added])?;
    Ok(Steps {
        first: maker.make(at, Node::List(Vec::new()))?,
        goes_on: maker.constant(at, Constant::Bool(true))?,
        step: only_if(maker, at, condition, step)?,
        result: maker.name(at, SUM)?,
    })
}

/// Entries into a map: either a value for the key, or maps that say both.
fn insert(
    maker: &mut Maker,
    at: usize,
    key: Option<Expression>,
    body: Vec<Expression>,
) -> Parsed<Steps> {
    let (condition, value) = transform(at, body)?;
    let sum = maker.name(at, SUM)?;
    let arguments = std::iter::once(sum).chain(key).chain([value]).collect();
    let step = maker.call(at, "cel.@mapInsert", arguments)?;
    Ok(Steps {
        first: maker.make(at, Node::Map(Vec::new()))?,
        goes_on: maker.constant(at, Constant::Bool(true))?,
        step: only_if(maker, at, condition, step)?,
        result: maker.name(at, SUM)?,
    })
}

/// Whether all items, any or exactly one satisfy the condition.
fn quantify(maker: &mut Maker, at: usize, name: &str, body: Vec<Expression>) -> Parsed<Steps> {
    let (_, condition) = transform(at, body)?;
    let sum = maker.name(at, SUM)?;
    match name {
        "all" => {
            let so_far = maker.name(at, SUM)?;
            Ok(Steps {
                first: maker.constant(at, Constant::Bool(true))?,
                goes_on: maker.call(at, "@not_strictly_false", vec![so_far])?,
                step: maker.call(at, "_&&_", vec![sum, condition])?,
                result: maker.name(at, SUM)?,
            })
        }
        "exists" => {
            let so_far = maker.name(at, SUM)?;
            let none = maker.call(at, "!_", vec![so_far])?;
            Ok(Steps {
                first: maker.constant(at, Constant::Bool(false))?,
                goes_on: maker.call(at, "@not_strictly_false", vec![none])?,
                step: maker.call(at, "_||_", vec![sum, condition])?,
                result: maker.name(at, SUM)?,
            })
        }
        _ => {
            let one = maker.constant(at, Constant::Int(1))?;
            let more = maker.call(at, "_+_", vec![sum, one])?;
            let count = maker.name(at, SUM)?;
            let one = maker.constant(at, Constant::Int(1))?;
            Ok(Steps {
                first: maker.constant(at, Constant::Int(0))?,
                goes_on: maker.constant(at, Constant::Bool(true))?,
                step: only_if(maker, at, Some(condition), more)?,
                result: maker.call(at, "_==_", vec![count, one])?,
            })
        }
    }
}

/// A name for a value within one expression.
fn bind(maker: &mut Maker, at: usize, name: &str, value: Expression, within: Expression) -> Parsed {
    let fold = Fold {
        range: maker.make(at, Node::List(Vec::new()))?,
        item: UNUSED.to_owned(),
        value: None,
        sum: name.to_owned(),
        first: value,
        goes_on: maker.constant(at, Constant::Bool(false))?,
        step: maker.name(at, name)?,
        result: within,
    };
    maker.make(at, Node::Fold(Box::new(fold)))
}

/// `cel.bind(name, value, within)`. `cel` stays in the tree: only expressions that know such a variable have this macro.
fn named(maker: &mut Maker, at: usize, cel: Expression, mut arguments: Vec<Expression>) -> Parsed {
    let (within, value) = (arguments.swap_remove(2), arguments.swap_remove(1));
    let bound = bind(maker, at, &variable(&arguments[0])?, value, within)?;
    bind(maker, at, "cel", cel, bound)
}

/// What is made of an optional's value, if it has one.
fn optional(
    maker: &mut Maker,
    at: usize,
    target: Expression,
    name: &str,
    arguments: Vec<Expression>,
) -> Parsed {
    let Node::Name(variable) = &arguments[0].node else {
        let why = format!("{name}() variable name must be a simple identifier");
        return Err(Problem::new(arguments[0].at, why));
    };
    let variable = variable.clone();
    let (_, body) = transform(at, arguments)?;
    let again = maker.copy(&target)?;
    let value = maker.member(at, again, "value", Vec::new())?;
    let mut made = bind(maker, at, &variable, value, body)?;
    if name == "optMap" {
        made = maker.call(at, "optional.of", vec![made])?;
    }
    let there = maker.member(at, target, "hasValue", Vec::new())?;
    let none = maker.call(at, "optional.none", Vec::new())?;
    maker.call(at, "_?_:_", vec![there, made, none])
}

/// Sorts a list by what is made of its items.
fn sort_by(maker: &mut Maker, at: usize, target: Expression, arguments: Vec<Expression>) -> Parsed {
    let list = maker.name(at, SORTED)?;
    let keys = one(maker, at, list, "map", arguments)?;
    let list = maker.name(at, SORTED)?;
    let sorted = maker.member(at, list, "@sortByAssociatedKeys", vec![keys])?;
    bind(maker, at, SORTED, target, sorted)
}
