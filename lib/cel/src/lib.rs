//! The Common Expression Language (CEL) with the Kubernetes extension libraries. It evaluates CRD validation rules,
//! admission policies, webhook match conditions, OIDC claim mappings and DRA device selectors.
//!
//! Inputs: the source of an expression and the [`Shape`] (schema) of its data, then the values of its variables. Outputs: a
//! [`Program`] or a [`CompileError`], then a [`Value`] or a [`Fault`] for each evaluation.
//!
//! Compilation tokenizes the source (`token`), parses it (`parse`), expands macros into comprehensions (`macros`), checks
//! types (`check`) and estimates the worst-case cost (`estimate`). `evaluate` runs the syntax tree and charges
//! `runtime_cost` to a [`Meter`]. `functions` declares all functions, and `library` implements them.
//!
//! Invariants: an evaluation stops when it exceeds the budget of its [`Meter`]. Estimated and runtime costs are those of
//! Kubernetes, so a CRD is accepted here exactly if Kubernetes accepts it. The crate does no I/O and reads no clock; the
//! caller supplies authorization decisions through [`Authority`].
//!
//! Non-goals: protobuf message types, and the variables and cost limits of each feature, which `trireme-model` defines.

#![forbid(unsafe_code)]

mod check;
mod collection;
mod dynamic;
mod estimate;
mod evaluate;
mod expression;
mod functions;
mod library;
mod macros;
mod make;
mod meter;
mod parse;
mod runtime_cost;
mod shape;
mod token;
mod types;
mod value;

use std::sync::Arc;

use expression::{Constant, Expression, Node};

pub use library::{Asked, Authority, Question, Version, VersionError};
pub use meter::{Fault, Meter};
pub use shape::{ANY, Field, Form, Merge, Shape, escape};
pub use types::Type;
pub use value::{Answer, Value};

/// What is wrong with an expression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Characters before it.
    at: usize,
    why: String,
}

impl Problem {
    fn new(at: usize, why: impl Into<String>) -> Problem {
        Problem {
            at,
            why: why.into(),
        }
    }
}

/// An expression that does not compile. The message lists each problem with its source line, in cel-go's format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CompileError(String);

/// An expression that can be evaluated.
#[derive(Debug)]
pub struct Program {
    root: Expression,
    result: Type,
    cost_max: u64,
}

impl Program {
    /// Reads an expression about data of this shape, in which these variables are known. The error says what is wrong, with
    /// the lines that it is in.
    pub fn compile(
        text: &str,
        shape: &Arc<Shape>,
        variables: &[(&str, Type)],
    ) -> Result<Program, CompileError> {
        let mut root =
            parse::parse(text).map_err(|problem| CompileError(told(text, vec![problem])))?;
        let types = check::check(&mut root, variables)
            .map_err(|problems| CompileError(told(text, problems)))?;
        Ok(Program {
            result: types[root.id as usize].clone(),
            cost_max: estimate::cost(&root, &types, shape).most,
            root,
        })
    }

    pub fn result(&self) -> &Type {
        &self.result
    }

    /// The most it can cost.
    pub fn cost_max(&self) -> u64 {
        self.cost_max
    }

    /// Whether a name is in it.
    pub fn mentions(&self, name: &str) -> bool {
        let mut found = false;
        self.root.visit(&mut |part| {
            found |= matches!(&part.node, Node::Name(other) if other == name);
        });
        found
    }

    /// Whether a field of a variable is read.
    pub fn reads(&self, variable: &str, field: &str) -> bool {
        let is_it = |of: &Expression| matches!(&of.node, Node::Name(name) if name == variable);
        let names = |of: &Expression| match &of.node {
            Node::Constant(Constant::Text(text)) => text == field,
            _ => false,
        };
        let mut found = false;
        self.root.visit(&mut |part| {
            found |= match &part.node {
                Node::Field { of, name, .. } => name == field && is_it(of),
                Node::Call(call) => match call.arguments.as_slice() {
                    [of, name] if call.name == "_?._" => names(name) && is_it(of),
                    _ => false,
                },
                _ => false,
            };
        });
        found
    }

    pub fn evaluate<'a>(
        &'a self,
        variables: Vec<(&'a str, Value<'a>)>,
        meter: &Meter,
    ) -> Answer<'a> {
        let known = variables.into_iter().map(|(name, value)| (name, Ok(value)));
        self.evaluate_with(known.collect(), meter)
    }

    /// As [`Program::evaluate`], where a variable can be a fault: it matters when it is asked for.
    pub fn evaluate_with<'a>(
        &'a self,
        variables: Vec<(&'a str, Answer<'a>)>,
        meter: &Meter,
    ) -> Answer<'a> {
        evaluate::Evaluation::new(variables, meter).run(&self.root)
    }
}

/// Returns the estimated cost of compiling the constant regular expressions in an expression.
pub fn regex_cost(text: &str) -> u64 {
    const FUNCTIONS: [&str; 3] = ["matches", "find", "findAll"];
    if !FUNCTIONS.iter().any(|name| text.contains(name)) {
        return 0;
    }
    // An expression that does not parse compiles nothing.
    let Ok(root) = parse::parse(text) else {
        return 0;
    };
    let mut cost = 0;
    root.visit(&mut |part| {
        if let Node::Call(call) = &part.node
            && FUNCTIONS.contains(&call.name.as_str())
            && let Some(pattern) = call.arguments.get(usize::from(call.target.is_none()))
            && let Node::Constant(Constant::Text(pattern)) = &pattern.node
        {
            cost += trireme_re2::Cost::of(pattern).total();
        }
    });
    cost
}

/// Most problems of one expression that are told.
const PROBLEMS_MAX: usize = 100;

/// Each problem quotes its line, so a long expression reports only as many as fit into this.
const MAX_QUOTED_BYTES: usize = 128 * 1024;

/// Each problem with its line, and a mark below its place.
fn told(text: &str, mut problems: Vec<Problem>) -> String {
    problems.sort_by_key(|problem| problem.at);
    problems.truncate((MAX_QUOTED_BYTES / text.len().max(1)).clamp(1, PROBLEMS_MAX));
    let shown = problems.iter().map(|problem| {
        let before: String = text.chars().take(problem.at).collect();
        let number = before.matches('\n').count();
        let column = before.chars().rev().take_while(|it| *it != '\n').count();
        let line = text.lines().nth(number).unwrap_or_default();
        let mark = |letter: Option<char>, narrow: char, wide: char| match letter {
            Some(letter) if letter.len_utf8() > 1 => wide,
            _ => narrow,
        };
        let dots: String = line
            .chars()
            .take(column)
            .map(|letter| mark(Some(letter), '.', '．'))
            .collect();
        let pointer = mark(line.chars().nth(column), '^', '＾');
        format!(
            "ERROR: <input>:{}:{}: {}\n | {}\n | {dots}{pointer}",
            number + 1,
            column + 1,
            problem.why,
            line.replace('\t', " ")
        )
    });
    shown.collect::<Vec<String>>().join("\n")
}

#[cfg(test)]
mod tests;
