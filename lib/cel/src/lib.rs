//! The Common Expression Language (CEL) with the Kubernetes extension libraries. It evaluates CRD validation rules,
//! admission policies, webhook match conditions, OIDC claim mappings and DRA device selectors.
//!
//! Compilation takes the source of an expression and the [`Shape`] (schema) of its data, and returns a [`Program`] or a
//! [`CompileError`]. Each evaluation takes the values of the variables, and returns a [`Value`] or an [`EvalError`].
//!
//! Compilation tokenizes the source (`token`), parses it (`parse`), expands macros into comprehensions (`macros`),
//! checks types (`check`) and estimates the worst-case cost (`estimate`). `evaluate` runs the syntax tree and charges
//! the costs defined in `runtime_cost` to a [`Meter`]. `functions` declares all functions, and `library` implements
//! them.
//!
//! Invariants: an evaluation stops when it exceeds the budget of its [`Meter`]. Estimated and runtime costs are the
//! same as in Kubernetes, so a CRD is accepted here if and only if Kubernetes accepts it. The crate does no I/O and
//! reads no clock; the caller supplies authorization decisions through [`CelAuthorizer`].
//!
//! Non-goals: this crate does not support protobuf message types. It also does not define the variables and cost limits
//! of each Kubernetes feature; `trireme-rules` defines those.

#![forbid(unsafe_code)]

mod ast_builder;
mod authorization;
mod check;
mod collection;
mod dynamic;
mod estimate;
mod evaluate;
mod expression;
mod functions;
mod library;
mod macros;
mod meter;
mod named_format;
mod parse;
mod runtime_cost;
mod shape;
mod token;
mod types;
mod value;
mod version;

use std::sync::Arc;

use expression::{Constant, Expression, Node};

pub use authorization::{AuthzCheck, CelAuthorizer, CheckAttributes, CheckDecision};
pub use meter::{EvalError, Meter};
pub use shape::{ANY, Field, ListSemantics, Shape, ShapeKind, escape};
pub use types::Type;
pub use value::{EvalResult, Value};
pub use version::{Version, VersionError};

/// A parse or type error in an expression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issue {
    /// Character offset in the source.
    offset: usize,
    message: String,
}

impl Issue {
    fn new(at: usize, message: impl Into<String>) -> Issue {
        Issue {
            offset: at,
            message: message.into(),
        }
    }
}

/// An expression that does not compile. The message lists each problem with its source line, in cel-go's format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CompileError(String);

/// A compiled, type-checked expression.
#[derive(Debug)]
pub struct Program {
    root: Expression,
    result: Type,
    max_cost: u64,
}

impl Program {
    /// Compiles an expression over data with the given schema and declared variables. The error lists each issue with
    /// its source line.
    pub fn compile(
        text: &str,
        shape: &Arc<Shape>,
        variables: &[(&str, Type)],
    ) -> Result<Program, CompileError> {
        let mut root =
            parse::parse(text).map_err(|issue| CompileError(format_issues(text, vec![issue])))?;
        let types = check::check(&mut root, variables)
            .map_err(|issues| CompileError(format_issues(text, issues)))?;
        Ok(Program {
            result: types[root.id as usize].clone(),
            max_cost: estimate::cost(&root, &types, shape).max,
            root,
        })
    }

    pub fn result(&self) -> &Type {
        &self.result
    }

    /// Returns the estimated worst-case cost.
    pub fn max_cost(&self) -> u64 {
        self.max_cost
    }

    /// Returns true if the expression refers to the identifier `name`.
    pub fn mentions(&self, name: &str) -> bool {
        let mut found = false;
        self.root.visit(&mut |part| {
            found |= matches!(&part.node, Node::Ident(other) if other == name);
        });
        found
    }

    /// Returns true if the CEL expression reads the given field of the given variable, as in `variable.field`.
    pub fn reads(&self, variable: &str, field: &str) -> bool {
        let is_variable =
            |of: &Expression| matches!(&of.node, Node::Ident(name) if name == variable);
        let names = |of: &Expression| match &of.node {
            Node::Constant(Constant::String(text)) => text == field,
            _ => false,
        };
        let mut found = false;
        self.root.visit(&mut |part| {
            found |= match &part.node {
                Node::Field { of, name, .. } => name == field && is_variable(of),
                Node::Call(call) => match call.arguments.as_slice() {
                    [of, name] if call.name == "_?._" => names(name) && is_variable(of),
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
    ) -> EvalResult<'a> {
        let bindings = variables.into_iter().map(|(name, value)| (name, Ok(value)));
        self.evaluate_with(bindings.collect(), meter)
    }

    /// Evaluates the program with the given variables. A variable can be bound to an error instead of a value. That
    /// error affects the result only if the expression reads the variable.
    pub fn evaluate_with<'a>(
        &'a self,
        variables: Vec<(&'a str, EvalResult<'a>)>,
        meter: &Meter,
    ) -> EvalResult<'a> {
        evaluate::Evaluation::new(variables, meter).run(&self.root)
    }
}

/// Returns the estimated cost of compiling the constant regular expressions in an expression.
pub fn regex_cost(text: &str) -> u64 {
    const FUNCTIONS: [&str; 3] = ["matches", "find", "findAll"];
    if !FUNCTIONS.iter().any(|name| text.contains(name)) {
        return 0;
    }
    // An expression that fails to parse has no cost, because its regular expressions are never compiled.
    let Ok(root) = parse::parse(text) else {
        return 0;
    };
    let mut cost = 0;
    root.visit(&mut |part| {
        if let Node::Call(call) = &part.node
            && FUNCTIONS.contains(&call.name.as_str())
            && let Some(pattern) = call.arguments.get(usize::from(call.target.is_none()))
            && let Node::Constant(Constant::String(pattern)) = &pattern.node
        {
            cost += trireme_re2::Cost::of(pattern).total();
        }
    });
    cost
}

/// Maximum number of issues reported for one expression.
const MAX_REPORTED_ISSUES: usize = 100;

/// Maximum total size of the source text that one compile error quotes. The error quotes a whole source line for each
/// problem, so fewer problems are reported for a long expression.
const MAX_QUOTED_BYTES: usize = 128 * 1024;

/// Formats each issue with its source line and a caret below its position.
fn format_issues(text: &str, mut issues: Vec<Issue>) -> String {
    issues.sort_by_key(|issue| issue.offset);
    issues.truncate((MAX_QUOTED_BYTES / text.len().max(1)).clamp(1, MAX_REPORTED_ISSUES));
    let formatted = issues.iter().map(|issue| {
        let before: String = text.chars().take(issue.offset).collect();
        let number = before.matches('\n').count();
        let column = before
            .chars()
            .rev()
            .take_while(|character| *character != '\n')
            .count();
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
            issue.message,
            line.replace('\t', " ")
        )
    });
    formatted.collect::<Vec<String>>().join("\n")
}

#[cfg(test)]
mod tests;
