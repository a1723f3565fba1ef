//! CEL macro expansion: rewrites `all`, `map` and similar calls into comprehensions, and `has` into a presence test.

use super::Issue;
use super::ast_builder::{AstBuilder, Parsed};
use super::expression::{ACCUMULATOR, Comprehension, Constant, Expression, Node};

/// Name of an iteration variable that is never read.
const UNUSED: &str = "#unused";
/// Name of the variable that holds the input list in the expansion of `sortBy`.
const SORTED: &str = "@sorted";

/// Builds the global call `name(arguments)`, or expands it if it is a macro.
pub fn global(
    builder: &mut AstBuilder,
    at: usize,
    name: &str,
    mut arguments: Vec<Expression>,
) -> Parsed {
    if name != "has" || arguments.len() != 1 {
        return builder.call(at, name, arguments);
    }
    let argument = arguments.swap_remove(0);
    match argument.node {
        Node::Field {
            of,
            name,
            test_only: false,
        } => {
            let test_only = true;
            builder.build(
                at,
                Node::Field {
                    of,
                    name,
                    test_only,
                },
            )
        }
        _ => Err(Issue::new(
            argument.offset,
            "invalid argument to has() macro",
        )),
    }
}

/// Builds the member call `target.name(arguments)`, or expands it if it is a macro.
pub fn member(
    builder: &mut AstBuilder,
    at: usize,
    target: Expression,
    name: &str,
    arguments: Vec<Expression>,
) -> Parsed {
    let count = arguments.len();
    match (name, count) {
        ("all" | "exists" | "exists_one" | "existsOne" | "filter" | "map", 2) | ("map", 3) => {
            expand_one_variable(builder, at, target, name, arguments)
        }
        ("all" | "exists" | "exists_one" | "existsOne", 3)
        | ("transformList" | "transformMap" | "transformMapEntry", 3 | 4) => {
            expand_two_variables(builder, at, target, name, arguments)
        }
        ("optMap" | "optFlatMap", 2) => expand_optional_map(builder, at, target, name, arguments),
        ("sortBy", 2) => sort_by(builder, at, target, arguments),
        ("bind", 3) if matches!(&target.node, Node::Ident(name) if name == "cel") => {
            expand_bind(builder, at, target, arguments)
        }
        _ => builder.member(at, target, name, arguments),
    }
}

fn variable(of: &Expression) -> Parsed<String> {
    match &of.node {
        Node::Ident(name) => Ok(name.clone()),
        _ => Err(Issue::new(of.offset, "argument must be a simple name")),
    }
}

/// Expands a comprehension macro with one iteration variable.
fn expand_one_variable(
    builder: &mut AstBuilder,
    at: usize,
    range: Expression,
    name: &str,
    mut arguments: Vec<Expression>,
) -> Parsed {
    let body = arguments.split_off(1);
    let item = variable(&arguments[0])?;
    let steps = match name {
        "map" => collect(builder, at, body)?,
        "filter" => {
            let kept = builder.name(at, &item)?;
            let condition = body.into_iter().next();
            collect(builder, at, condition.into_iter().chain([kept]).collect())?
        }
        _ => quantify(builder, at, name, body)?,
    };
    comprehension(builder, at, range, item, None, steps)
}

/// Expands a comprehension macro with two iteration variables: the index or key, and the value.
fn expand_two_variables(
    builder: &mut AstBuilder,
    at: usize,
    range: Expression,
    name: &str,
    mut arguments: Vec<Expression>,
) -> Parsed {
    let body = arguments.split_off(2);
    let (key, value) = (variable(&arguments[0])?, variable(&arguments[1])?);
    if key == value {
        let message = format!("duplicate variable name: {key}");
        return Err(Issue::new(arguments[1].offset, message));
    }
    let steps = match name {
        "transformList" => collect(builder, at, body)?,
        "transformMap" => {
            let key = builder.name(at, &key)?;
            insert(builder, at, Some(key), body)?
        }
        "transformMapEntry" => insert(builder, at, None, body)?,
        _ => quantify(builder, at, name, body)?,
    };
    comprehension(builder, at, range, key, Some(value), steps)
}

/// The initial accumulator, loop condition, loop step and result of a comprehension.
struct LoopParts {
    accu_init: Expression,
    condition: Expression,
    step: Expression,
    result: Expression,
}

fn comprehension(
    builder: &mut AstBuilder,
    at: usize,
    range: Expression,
    item: String,
    value: Option<String>,
    steps: LoopParts,
) -> Parsed {
    builder.build(
        at,
        Node::Comprehension(Box::new(Comprehension {
            range,
            iter_var: item,
            iter_var2: value,
            accu_var: ACCUMULATOR.to_owned(),
            accu_init: steps.accu_init,
            condition: steps.condition,
            step: steps.step,
            result: steps.result,
        })),
    )
}

/// Splits the body of a macro into its optional filter condition and its final expression.
fn split_body(at: usize, mut body: Vec<Expression>) -> Parsed<(Option<Expression>, Expression)> {
    match body.pop() {
        Some(last) => Ok((body.pop(), last)),
        None => Err(Issue::new(at, "macro without a body")),
    }
}

/// Builds `condition ? step : accumulator`, or returns `step` if there is no condition.
fn only_if(
    builder: &mut AstBuilder,
    at: usize,
    condition: Option<Expression>,
    step: Expression,
) -> Parsed {
    match condition {
        None => Ok(step),
        Some(condition) => {
            let unchanged = builder.name(at, ACCUMULATOR)?;
            builder.call(at, "_?_:_", vec![condition, step, unchanged])
        }
    }
}

/// Builds a loop that collects items into a list.
fn collect(builder: &mut AstBuilder, at: usize, body: Vec<Expression>) -> Parsed<LoopParts> {
    let (condition, item) = split_body(at, body)?;
    let accumulator = builder.name(at, ACCUMULATOR)?;
    let added = builder.build(at, Node::List(vec![(item, false)]))?;
    let step = builder.call(at, "_+_", vec![accumulator, added])?;
    Ok(LoopParts {
        accu_init: builder.build(at, Node::List(Vec::new()))?,
        condition: builder.constant(at, Constant::Bool(true))?,
        step: only_if(builder, at, condition, step)?,
        result: builder.name(at, ACCUMULATOR)?,
    })
}

/// Builds a loop that collects entries into a map. The body yields the value for `key`, or a map of entries if there is
/// no key.
fn insert(
    builder: &mut AstBuilder,
    at: usize,
    key: Option<Expression>,
    body: Vec<Expression>,
) -> Parsed<LoopParts> {
    let (condition, value) = split_body(at, body)?;
    let accumulator = builder.name(at, ACCUMULATOR)?;
    let arguments = std::iter::once(accumulator)
        .chain(key)
        .chain([value])
        .collect();
    let step = builder.call(at, "cel.@mapInsert", arguments)?;
    Ok(LoopParts {
        accu_init: builder.build(at, Node::Map(Vec::new()))?,
        condition: builder.constant(at, Constant::Bool(true))?,
        step: only_if(builder, at, condition, step)?,
        result: builder.name(at, ACCUMULATOR)?,
    })
}

/// Builds the loop of `all`, `exists` or `exists_one`.
fn quantify(
    builder: &mut AstBuilder,
    at: usize,
    name: &str,
    body: Vec<Expression>,
) -> Parsed<LoopParts> {
    let (_, condition) = split_body(at, body)?;
    let accumulator = builder.name(at, ACCUMULATOR)?;
    match name {
        "all" => {
            let so_far = builder.name(at, ACCUMULATOR)?;
            Ok(LoopParts {
                accu_init: builder.constant(at, Constant::Bool(true))?,
                condition: builder.call(at, "@not_strictly_false", vec![so_far])?,
                step: builder.call(at, "_&&_", vec![accumulator, condition])?,
                result: builder.name(at, ACCUMULATOR)?,
            })
        }
        "exists" => {
            let so_far = builder.name(at, ACCUMULATOR)?;
            let none = builder.call(at, "!_", vec![so_far])?;
            Ok(LoopParts {
                accu_init: builder.constant(at, Constant::Bool(false))?,
                condition: builder.call(at, "@not_strictly_false", vec![none])?,
                step: builder.call(at, "_||_", vec![accumulator, condition])?,
                result: builder.name(at, ACCUMULATOR)?,
            })
        }
        _ => {
            let one = builder.constant(at, Constant::Int(1))?;
            let more = builder.call(at, "_+_", vec![accumulator, one])?;
            let count = builder.name(at, ACCUMULATOR)?;
            let one = builder.constant(at, Constant::Int(1))?;
            Ok(LoopParts {
                accu_init: builder.constant(at, Constant::Int(0))?,
                condition: builder.constant(at, Constant::Bool(true))?,
                step: only_if(builder, at, Some(condition), more)?,
                result: builder.call(at, "_==_", vec![count, one])?,
            })
        }
    }
}

/// Builds an expression that binds `name` to `value` within `within`.
fn bind(
    builder: &mut AstBuilder,
    at: usize,
    name: &str,
    value: Expression,
    within: Expression,
) -> Parsed {
    let fold = Comprehension {
        range: builder.build(at, Node::List(Vec::new()))?,
        iter_var: UNUSED.to_owned(),
        iter_var2: None,
        accu_var: name.to_owned(),
        accu_init: value,
        condition: builder.constant(at, Constant::Bool(false))?,
        step: builder.name(at, name)?,
        result: within,
    };
    builder.build(at, Node::Comprehension(Box::new(fold)))
}

/// Expands `cel.bind(name, value, within)`. The identifier `cel` stays in the tree, so the macro is only available
/// where that variable is declared.
fn expand_bind(
    builder: &mut AstBuilder,
    at: usize,
    cel: Expression,
    mut arguments: Vec<Expression>,
) -> Parsed {
    let (within, value) = (arguments.swap_remove(2), arguments.swap_remove(1));
    let bound = bind(builder, at, &variable(&arguments[0])?, value, within)?;
    bind(builder, at, "cel", cel, bound)
}

/// Expands `optMap` and `optFlatMap`, which transform the value of an optional if it has one.
fn expand_optional_map(
    builder: &mut AstBuilder,
    at: usize,
    target: Expression,
    name: &str,
    arguments: Vec<Expression>,
) -> Parsed {
    let Node::Ident(variable) = &arguments[0].node else {
        let message = format!("{name}() variable name must be a simple identifier");
        return Err(Issue::new(arguments[0].offset, message));
    };
    let variable = variable.clone();
    let (_, body) = split_body(at, arguments)?;
    let target_copy = builder.copy(&target)?;
    let value = builder.member(at, target_copy, "value", Vec::new())?;
    let mut mapped = bind(builder, at, &variable, value, body)?;
    if name == "optMap" {
        mapped = builder.call(at, "optional.of", vec![mapped])?;
    }
    let has_value = builder.member(at, target, "hasValue", Vec::new())?;
    let none = builder.call(at, "optional.none", Vec::new())?;
    builder.call(at, "_?_:_", vec![has_value, mapped, none])
}

/// Expands `sortBy`, which sorts a list by a key computed from each item.
fn sort_by(
    builder: &mut AstBuilder,
    at: usize,
    target: Expression,
    arguments: Vec<Expression>,
) -> Parsed {
    let list = builder.name(at, SORTED)?;
    let keys = expand_one_variable(builder, at, list, "map", arguments)?;
    let list = builder.name(at, SORTED)?;
    let sorted = builder.member(at, list, "@sortByAssociatedKeys", vec![keys])?;
    bind(builder, at, SORTED, target, sorted)
}
