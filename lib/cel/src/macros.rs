//! CEL macro expansion: rewrites `all`, `map` and similar calls into comprehensions, and `has` into a presence test.

use super::Issue;
use super::ast_builder::{AstBuilder, Parsed};
use super::expression::{ACCUMULATOR, Comprehension, Constant, Expression, Node};

/// Placeholder name for the loop variable when a variable binding is encoded as a loop over an empty list. The variable
/// is never read.
const UNUSED: &str = "#unused";
/// Name of the variable that holds the input list in the expansion of `sortBy`.
const SORTED: &str = "@sorted";

/// Builds the global call `name(arguments)`, or expands it if it is a macro.
pub fn global(
    builder: &mut AstBuilder,
    offset: usize,
    name: &str,
    mut arguments: Vec<Expression>,
) -> Parsed {
    if name != "has" || arguments.len() != 1 {
        return builder.call(offset, name, arguments);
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
                offset,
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
    offset: usize,
    target: Expression,
    name: &str,
    arguments: Vec<Expression>,
) -> Parsed {
    let count = arguments.len();
    match (name, count) {
        ("all" | "exists" | "exists_one" | "existsOne" | "filter" | "map", 2) | ("map", 3) => {
            expand_one_variable(builder, offset, target, name, arguments)
        }
        ("all" | "exists" | "exists_one" | "existsOne", 3)
        | ("transformList" | "transformMap" | "transformMapEntry", 3 | 4) => {
            expand_two_variables(builder, offset, target, name, arguments)
        }
        ("optMap" | "optFlatMap", 2) => {
            expand_optional_map(builder, offset, target, name, arguments)
        }
        ("sortBy", 2) => sort_by(builder, offset, target, arguments),
        ("bind", 3) if matches!(&target.node, Node::Ident(name) if name == "cel") => {
            expand_bind(builder, offset, target, arguments)
        }
        _ => builder.member(offset, target, name, arguments),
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
    offset: usize,
    range: Expression,
    name: &str,
    mut arguments: Vec<Expression>,
) -> Parsed {
    let body = arguments.split_off(1);
    let item = variable(&arguments[0])?;
    let steps = match name {
        "map" => collect(builder, offset, body)?,
        "filter" => {
            let item_ident = builder.name(offset, &item)?;
            let condition = body.into_iter().next();
            collect(
                builder,
                offset,
                condition.into_iter().chain([item_ident]).collect(),
            )?
        }
        _ => quantify(builder, offset, name, body)?,
    };
    comprehension(builder, offset, range, item, None, steps)
}

/// Expands a comprehension macro with two iteration variables: the index or key, and the value.
fn expand_two_variables(
    builder: &mut AstBuilder,
    offset: usize,
    range: Expression,
    name: &str,
    mut arguments: Vec<Expression>,
) -> Parsed {
    let body = arguments.split_off(2);
    let key = variable(&arguments[0])?;
    let value = variable(&arguments[1])?;
    if key == value {
        let message = format!("duplicate variable name: {key}");
        return Err(Issue::new(arguments[1].offset, message));
    }
    let steps = match name {
        "transformList" => collect(builder, offset, body)?,
        "transformMap" => {
            let key = builder.name(offset, &key)?;
            insert(builder, offset, Some(key), body)?
        }
        "transformMapEntry" => insert(builder, offset, None, body)?,
        _ => quantify(builder, offset, name, body)?,
    };
    comprehension(builder, offset, range, key, Some(value), steps)
}

/// The four expressions that define the loop that a CEL macro expands to: the accumulator's initial value, the loop
/// condition, the step and the result.
struct LoopParts {
    accu_init: Expression,
    condition: Expression,
    step: Expression,
    result: Expression,
}

fn comprehension(
    builder: &mut AstBuilder,
    offset: usize,
    range: Expression,
    item: String,
    value: Option<String>,
    steps: LoopParts,
) -> Parsed {
    builder.build(
        offset,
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

/// Splits the last arguments of a CEL macro into an optional filter and the final expression. In `list.map(x, filter,
/// transform)`, these are `filter` and `transform`.
fn split_body(
    offset: usize,
    mut body: Vec<Expression>,
) -> Parsed<(Option<Expression>, Expression)> {
    match body.pop() {
        Some(last) => Ok((body.pop(), last)),
        None => Err(Issue::new(offset, "macro without a body")),
    }
}

/// Makes a loop step conditional by building `condition ? step : accumulator`, which leaves the loop's accumulated
/// result unchanged if `condition` is false. Returns `step` if there is no condition.
fn only_if(
    builder: &mut AstBuilder,
    offset: usize,
    condition: Option<Expression>,
    step: Expression,
) -> Parsed {
    match condition {
        None => Ok(step),
        Some(condition) => {
            let unchanged = builder.name(offset, ACCUMULATOR)?;
            builder.call(offset, "_?_:_", vec![condition, step, unchanged])
        }
    }
}

/// Builds a loop that collects items into a list.
fn collect(builder: &mut AstBuilder, offset: usize, body: Vec<Expression>) -> Parsed<LoopParts> {
    let (condition, item) = split_body(offset, body)?;
    let accumulator = builder.name(offset, ACCUMULATOR)?;
    let added = builder.build(offset, Node::List(vec![(item, false)]))?;
    let step = builder.call(offset, "_+_", vec![accumulator, added])?;
    Ok(LoopParts {
        accu_init: builder.build(offset, Node::List(Vec::new()))?,
        condition: builder.constant(offset, Constant::Bool(true))?,
        step: only_if(builder, offset, condition, step)?,
        result: builder.name(offset, ACCUMULATOR)?,
    })
}

/// Builds the loop for a CEL macro that produces a map. If `key` is set, `body` computes the value to insert under that
/// key. Otherwise `body` computes a map whose entries are all inserted.
fn insert(
    builder: &mut AstBuilder,
    offset: usize,
    key: Option<Expression>,
    body: Vec<Expression>,
) -> Parsed<LoopParts> {
    let (condition, value) = split_body(offset, body)?;
    let accumulator = builder.name(offset, ACCUMULATOR)?;
    let arguments = std::iter::once(accumulator)
        .chain(key)
        .chain([value])
        .collect();
    let step = builder.call(offset, "cel.@mapInsert", arguments)?;
    Ok(LoopParts {
        accu_init: builder.build(offset, Node::Map(Vec::new()))?,
        condition: builder.constant(offset, Constant::Bool(true))?,
        step: only_if(builder, offset, condition, step)?,
        result: builder.name(offset, ACCUMULATOR)?,
    })
}

/// Builds the loop of `all`, `exists` or `exists_one`.
fn quantify(
    builder: &mut AstBuilder,
    offset: usize,
    name: &str,
    body: Vec<Expression>,
) -> Parsed<LoopParts> {
    let (_, condition) = split_body(offset, body)?;
    let accumulator = builder.name(offset, ACCUMULATOR)?;
    match name {
        "all" => {
            let previous = builder.name(offset, ACCUMULATOR)?;
            Ok(LoopParts {
                accu_init: builder.constant(offset, Constant::Bool(true))?,
                condition: builder.call(offset, "@not_strictly_false", vec![previous])?,
                step: builder.call(offset, "_&&_", vec![accumulator, condition])?,
                result: builder.name(offset, ACCUMULATOR)?,
            })
        }
        "exists" => {
            let previous = builder.name(offset, ACCUMULATOR)?;
            let none = builder.call(offset, "!_", vec![previous])?;
            Ok(LoopParts {
                accu_init: builder.constant(offset, Constant::Bool(false))?,
                condition: builder.call(offset, "@not_strictly_false", vec![none])?,
                step: builder.call(offset, "_||_", vec![accumulator, condition])?,
                result: builder.name(offset, ACCUMULATOR)?,
            })
        }
        _ => {
            let one = builder.constant(offset, Constant::Int(1))?;
            let more = builder.call(offset, "_+_", vec![accumulator, one])?;
            let count = builder.name(offset, ACCUMULATOR)?;
            let one = builder.constant(offset, Constant::Int(1))?;
            Ok(LoopParts {
                accu_init: builder.constant(offset, Constant::Int(0))?,
                condition: builder.constant(offset, Constant::Bool(true))?,
                step: only_if(builder, offset, Some(condition), more)?,
                result: builder.call(offset, "_==_", vec![count, one])?,
            })
        }
    }
}

/// Builds an expression that evaluates `body` with the variable `name` bound to `value`.
fn bind(
    builder: &mut AstBuilder,
    offset: usize,
    name: &str,
    value: Expression,
    body: Expression,
) -> Parsed {
    let fold = Comprehension {
        range: builder.build(offset, Node::List(Vec::new()))?,
        iter_var: UNUSED.to_owned(),
        iter_var2: None,
        accu_var: name.to_owned(),
        accu_init: value,
        condition: builder.constant(offset, Constant::Bool(false))?,
        step: builder.name(offset, name)?,
        result: body,
    };
    builder.build(offset, Node::Comprehension(Box::new(fold)))
}

/// Expands `cel.bind(name, value, body)`. The identifier `cel` stays in the syntax tree, so the expansion passes type
/// checking only where a variable named `cel` is declared.
fn expand_bind(
    builder: &mut AstBuilder,
    offset: usize,
    cel: Expression,
    mut arguments: Vec<Expression>,
) -> Parsed {
    let body = arguments.swap_remove(2);
    let value = arguments.swap_remove(1);
    let bound = bind(builder, offset, &variable(&arguments[0])?, value, body)?;
    bind(builder, offset, "cel", cel, bound)
}

/// Expands `optMap` and `optFlatMap`, which transform the value of an optional if it has one.
fn expand_optional_map(
    builder: &mut AstBuilder,
    offset: usize,
    target: Expression,
    name: &str,
    arguments: Vec<Expression>,
) -> Parsed {
    let Node::Ident(variable) = &arguments[0].node else {
        let message = format!("{name}() variable name must be a simple identifier");
        return Err(Issue::new(arguments[0].offset, message));
    };
    let variable = variable.clone();
    let (_, body) = split_body(offset, arguments)?;
    let target_copy = builder.copy(&target)?;
    let value = builder.member(offset, target_copy, "value", Vec::new())?;
    let mut mapped = bind(builder, offset, &variable, value, body)?;
    if name == "optMap" {
        mapped = builder.call(offset, "optional.of", vec![mapped])?;
    }
    let has_value = builder.member(offset, target, "hasValue", Vec::new())?;
    let none = builder.call(offset, "optional.none", Vec::new())?;
    builder.call(offset, "_?_:_", vec![has_value, mapped, none])
}

/// Expands `sortBy`, which sorts a list by a key computed from each item.
fn sort_by(
    builder: &mut AstBuilder,
    offset: usize,
    target: Expression,
    arguments: Vec<Expression>,
) -> Parsed {
    let list = builder.name(offset, SORTED)?;
    let keys = expand_one_variable(builder, offset, list, "map", arguments)?;
    let list = builder.name(offset, SORTED)?;
    let sorted = builder.member(offset, list, "@sortByAssociatedKeys", vec![keys])?;
    bind(builder, offset, SORTED, target, sorted)
}
