//! CEL parser: builds the syntax tree from tokens and expands macros.

use super::Issue;
use super::ast_builder::{AstBuilder, MAX_DEPTH, Parsed, TOO_DEEP};
use super::expression::{Constant, Expression, Node};
use super::macros;
use super::token::{self, Token, TokenKind};

const OPERAND: &str = "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, \
                       BYTES, IDENTIFIER}";

/// Precedence of the relational operators, which is lower than that of all arithmetic operators.
const RELATION: u8 = 0;

/// Reserved words, which cannot be identifiers.
const RESERVED: [&str; 17] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// Maximum length of an expression in code points, as in Kubernetes.
const MAX_CODE_POINTS: usize = 100_000;

pub fn parse(text: &str) -> Parsed {
    let size = text.chars().count();
    if size > MAX_CODE_POINTS {
        let message = format!(
            "expression code point size exceeds limit: size: {size}, limit {MAX_CODE_POINTS}"
        );
        return Err(Issue::new(0, message));
    }
    let tokens = token::tokenize(text).map_err(|(at, message)| Issue::new(at, message))?;
    let mut parser = Parser {
        tokens,
        next: 0,
        depth: 0,
        builder: AstBuilder::new(text.len()),
    };
    let expression = parser.expression()?;
    match parser.peek() {
        TokenKind::End => Ok(expression),
        other => {
            let token_text = other.display();
            Err(parser.syntax_error(format!("extraneous input '{token_text}' expecting <EOF>")))
        }
    }
}

struct Parser {
    tokens: Vec<Token>,
    next: usize,
    depth: usize,
    builder: AstBuilder,
}

impl Parser {
    /// Returns the current token. The parser never advances past the final end-of-input token.
    fn token(&self) -> &Token {
        &self.tokens[self.next.min(self.tokens.len() - 1)]
    }

    fn peek(&self) -> &TokenKind {
        &self.token().kind
    }

    fn offset(&self) -> usize {
        self.token().offset
    }

    fn syntax_error(&self, message: String) -> Issue {
        Issue::new(self.offset(), format!("Syntax error: {message}"))
    }

    fn next_is(&self, symbol: &str) -> bool {
        matches!(self.peek(), TokenKind::Symbol(found) if *found == symbol)
    }

    /// Consumes the next token if it is `symbol`, and returns its offset.
    fn take(&mut self, symbol: &str) -> Option<usize> {
        let at = self.offset();
        self.next_is(symbol).then(|| {
            self.next += 1;
            at
        })
    }

    fn expect(&mut self, symbol: &str) -> Parsed<usize> {
        match self.take(symbol) {
            Some(at) => Ok(at),
            None => {
                let token_text = self.peek().display();
                Err(self.syntax_error(format!(
                    "mismatched input '{token_text}' expecting '{symbol}'"
                )))
            }
        }
    }

    fn identifier(&mut self) -> Parsed<String> {
        if let TokenKind::Ident(name) = self.peek() {
            let name = name.clone();
            self.next += 1;
            return Ok(name);
        }
        let token_text = self.peek().display();
        Err(self.syntax_error(format!(
            "mismatched input '{token_text}' expecting IDENTIFIER"
        )))
    }

    fn expression(&mut self) -> Parsed {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(Issue::new(self.offset(), TOO_DEEP));
        }
        let condition = self.logic("||")?;
        let result = match self.take("?") {
            None => condition,
            Some(at) => {
                let yes = self.logic("||")?;
                self.expect(":")?;
                let no = self.expression()?;
                self.builder.call(at, "_?_:_", vec![condition, yes, no])?
            }
        };
        self.depth -= 1;
        Ok(result)
    }

    /// Parses a chain of `||` or `&&` operands into a balanced tree, so that long chains stay shallow.
    fn logic(&mut self, symbol: &str) -> Parsed {
        let (name, inner) = match symbol {
            "||" => ("_||_", Some("&&")),
            _ => ("_&&_", None),
        };
        let mut terms = Vec::new();
        let mut operator_offsets = Vec::new();
        loop {
            terms.push(match inner {
                Some(inner) => self.logic(inner)?,
                None => self.operators(RELATION)?,
            });
            match self.take(symbol) {
                Some(at) => operator_offsets.push(at),
                None => return self.balance(name, terms, &operator_offsets),
            }
        }
    }

    fn balance(
        &mut self,
        name: &str,
        mut terms: Vec<Expression>,
        operator_offsets: &[usize],
    ) -> Parsed {
        if operator_offsets.is_empty() {
            // There is always one more term than there are operators, so with no operators left, exactly one term
            // remains.
            return Ok(terms.swap_remove(0));
        }
        let middle = operator_offsets.len() / 2;
        let right = terms.split_off(middle + 1);
        let left = self.balance(name, terms, &operator_offsets[..middle])?;
        let right = self.balance(name, right, &operator_offsets[middle + 1..])?;
        self.builder
            .call(operator_offsets[middle], name, vec![left, right])
    }

    /// Returns the function name and precedence of the next token if it is a binary operator.
    fn operator(&self) -> Option<(&'static str, u8)> {
        Some(match self.peek() {
            TokenKind::Symbol("<") => ("_<_", RELATION),
            TokenKind::Symbol("<=") => ("_<=_", RELATION),
            TokenKind::Symbol(">") => ("_>_", RELATION),
            TokenKind::Symbol(">=") => ("_>=_", RELATION),
            TokenKind::Symbol("==") => ("_==_", RELATION),
            TokenKind::Symbol("!=") => ("_!=_", RELATION),
            TokenKind::Ident(word) if word == "in" => ("@in", RELATION),
            TokenKind::Symbol("+") => ("_+_", RELATION + 1),
            TokenKind::Symbol("-") => ("_-_", RELATION + 1),
            TokenKind::Symbol("*") => ("_*_", RELATION + 2),
            TokenKind::Symbol("/") => ("_/_", RELATION + 2),
            TokenKind::Symbol("%") => ("_%_", RELATION + 2),
            _ => return None,
        })
    }

    /// Parses binary operators with a precedence of at least `min_precedence`.
    fn operators(&mut self, min_precedence: u8) -> Parsed {
        let mut left = self.unary()?;
        while let Some((name, precedence)) = self
            .operator()
            .filter(|(_, precedence)| *precedence >= min_precedence)
        {
            let at = self.offset();
            self.next += 1;
            let right = self.operators(precedence + 1)?;
            left = self.builder.call(at, name, vec![left, right])?;
        }
        Ok(left)
    }

    fn unary(&mut self) -> Parsed {
        for (symbol, name) in [("!", "!_"), ("-", "-_")] {
            let Some(at) = self.take(symbol) else {
                continue;
            };
            let mut odd = true;
            while self.take(symbol).is_some() {
                odd = !odd;
            }
            // Parse the minus sign as part of the numeric literal. Negating a positive literal would not work for
            // `i64::MIN`, whose absolute value does not fit in an `i64`.
            if symbol == "-"
                && odd
                && matches!(self.peek(), TokenKind::Int(_) | TokenKind::Double(_))
            {
                let number = self.number(true)?;
                return self.members(number);
            }
            let operand = self.member()?;
            return if odd {
                self.builder.call(at, name, vec![operand])
            } else {
                Ok(operand)
            };
        }
        self.member()
    }

    fn member(&mut self) -> Parsed {
        let first = self.primary()?;
        self.members(first)
    }

    fn members(&mut self, first: Expression) -> Parsed {
        let mut result = first;
        loop {
            if let Some(at) = self.take(".") {
                result = self.selector(at, result)?;
            } else if let Some(at) = self.take("[") {
                let name = if self.take("?").is_some() {
                    "_[?_]"
                } else {
                    "_[_]"
                };
                let index = self.expression()?;
                self.expect("]")?;
                result = self.builder.call(at, name, vec![result, index])?;
            } else if self.next_is("{") {
                let Some(name) = result.qualified() else {
                    return Ok(result);
                };
                let at = self.expect("{")?;
                let fields = self.fields()?;
                result = self.builder.build(at, Node::Message { name, fields })?;
            } else {
                return Ok(result);
            }
        }
    }

    /// Parses the field selection or method call that follows a dot.
    fn selector(&mut self, at: usize, of: Expression) -> Parsed {
        let is_optional = self.take("?").is_some();
        let name_at = self.offset();
        let name = match self.peek() {
            TokenKind::Quoted(name) => {
                let name = name.clone();
                self.next += 1;
                name
            }
            _ => self.identifier()?,
        };
        if is_optional {
            let name = self.builder.constant(name_at, Constant::String(name))?;
            return self.builder.call(at, "_?._", vec![of, name]);
        }
        let Some(open) = self.take("(") else {
            let of = Box::new(of);
            let test_only = false;
            return self.builder.build(
                at,
                Node::Field {
                    of,
                    name,
                    test_only,
                },
            );
        };
        let arguments = self.list(")")?;
        macros::member(&mut self.builder, open, of, &name, arguments)
    }

    /// Parses comma-separated expressions up to the closing bracket `end`.
    fn list(&mut self, end: &str) -> Parsed<Vec<Expression>> {
        let mut items = Vec::new();
        if self.take(end).is_some() {
            return Ok(items);
        }
        loop {
            items.push(self.expression()?);
            if self.take(",").is_none() {
                self.expect(end)?;
                return Ok(items);
            }
        }
    }

    /// Parses the fields of a message literal.
    fn fields(&mut self) -> Parsed<Vec<(String, Expression, bool)>> {
        let mut fields = Vec::new();
        while self.take("}").is_none() {
            let is_optional = self.take("?").is_some();
            let name = match self.peek() {
                TokenKind::Quoted(name) => {
                    let name = name.clone();
                    self.next += 1;
                    name
                }
                _ => self.identifier()?,
            };
            self.expect(":")?;
            fields.push((name, self.expression()?, is_optional));
            if self.take(",").is_none() {
                self.expect("}")?;
                break;
            }
        }
        Ok(fields)
    }

    fn primary(&mut self) -> Parsed {
        let at = self.offset();
        if self.take("(").is_some() {
            let inner = self.expression()?;
            self.expect(")")?;
            return Ok(inner);
        }

        if self.take("[").is_some() {
            let mut items = Vec::new();
            while self.take("]").is_none() {
                let is_optional = self.take("?").is_some();
                items.push((self.expression()?, is_optional));
                if self.take(",").is_none() {
                    self.expect("]")?;
                    break;
                }
            }
            return self.builder.build(at, Node::List(items));
        }

        if self.take("{").is_some() {
            let mut entries = Vec::new();
            while self.take("}").is_none() {
                let is_optional = self.take("?").is_some();
                let key = self.expression()?;
                self.expect(":")?;
                entries.push((key, self.expression()?, is_optional));
                if self.take(",").is_none() {
                    self.expect("}")?;
                    break;
                }
            }
            return self.builder.build(at, Node::Map(entries));
        }

        // Skip a leading dot, as in `.name`. In CEL it forces name resolution in the root namespace, and this
        // implementation has no other namespaces.
        self.take(".");
        self.atom()
    }

    fn atom(&mut self) -> Parsed {
        let at = self.offset();
        let constant = match self.peek().clone() {
            TokenKind::Int(_) | TokenKind::Uint(_) | TokenKind::Double(_) => {
                return self.number(false);
            }
            TokenKind::String(text) => Constant::String(text),
            TokenKind::Bytes(bytes) => Constant::Bytes(bytes),
            TokenKind::Ident(name) => match name.as_str() {
                "true" => Constant::Bool(true),
                "false" => Constant::Bool(false),
                "null" => Constant::Null,
                "in" => return Err(self.expected_operand_error()),
                _ if RESERVED.contains(&name.as_str()) => {
                    return Err(Issue::new(at, format!("reserved identifier: {name}")));
                }
                _ => {
                    self.next += 1;
                    let Some(open) = self.take("(") else {
                        return self.builder.name(at, &name);
                    };
                    let arguments = self.list(")")?;
                    return macros::global(&mut self.builder, open, &name, arguments);
                }
            },
            TokenKind::Quoted(_) | TokenKind::Symbol(_) | TokenKind::End => {
                return Err(self.expected_operand_error());
            }
        };
        self.next += 1;
        self.builder.constant(at, constant)
    }

    fn expected_operand_error(&self) -> Issue {
        let token_text = self.peek().display();
        self.syntax_error(format!(
            "mismatched input '{token_text}' expecting {OPERAND}"
        ))
    }

    fn number(&mut self, negative: bool) -> Parsed {
        let at = self.offset();
        let symbol = if negative { "-" } else { "" };
        let digits = |text: &str| match text.strip_prefix("0x") {
            Some(digits) => (format!("{symbol}{digits}"), 16),
            None => (format!("{symbol}{text}"), 10),
        };
        let constant = match self.peek() {
            TokenKind::Int(text) => {
                let (digits, radix) = digits(text);
                i64::from_str_radix(&digits, radix)
                    .map(Constant::Int)
                    .map_err(|_| "invalid int literal")
            }
            TokenKind::Uint(text) => {
                let (digits, radix) = digits(text);
                u64::from_str_radix(&digits, radix)
                    .map(Constant::Uint)
                    .map_err(|_| "invalid uint literal")
            }
            TokenKind::Double(text) => format!("{symbol}{text}")
                .parse()
                .map(Constant::Double)
                .map_err(|_| "invalid double literal"),
            _ => return Err(self.expected_operand_error()),
        };
        let constant = constant.map_err(|message| Issue::new(at, message))?;
        self.next += 1;
        self.builder.constant(at, constant)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats a tree as an S-expression.
    fn to_sexpr(of: &Expression) -> String {
        let list = |items: &[Expression]| items.iter().map(to_sexpr).collect::<Vec<_>>().join(" ");
        match &of.node {
            Node::Constant(Constant::Int(number)) => number.to_string(),
            Node::Constant(other) => format!("{other:?}"),
            Node::Ident(name) => name.clone(),
            Node::Field {
                of,
                name,
                test_only,
            } => {
                format!(
                    "{}.{name}{}",
                    to_sexpr(of),
                    if *test_only { "?" } else { "" }
                )
            }
            Node::Call(call) => {
                let target = call.target.as_ref().map(|target| to_sexpr(target) + " ");
                let target = target.unwrap_or_default();
                format!("({} {target}{})", call.name, list(&call.arguments))
            }
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn operator_precedence() {
        for (text, tree) in [
            ("1 + 2 * 3", "(_+_ 1 (_*_ 2 3))"),
            ("a && b || c ? d : e", "(_?_:_ (_||_ (_&&_ a b) c) d e)"),
            ("!a.b == -1", "(_==_ (!_ a.b) -1)"),
            ("- - a", "a"),
            ("a in b.c[0]", "(@in a (_[_] b.c 0))"),
            ("a.f(b, c).d", "(f a b c).d"),
            ("has(a.b.c)", "a.b.c?"),
            ("-9223372036854775808", "-9223372036854775808"),
            ("a.?b", "(_?._ a String(\"b\"))"),
        ] {
            assert_eq!(to_sexpr(&parse(text).expect(text)), tree, "{text}");
        }
    }

    #[test]
    fn syntax_errors_include_offset() {
        let parse_error = |text: &str| {
            let problem = parse(text).expect_err(text);
            (problem.offset, problem.message)
        };
        assert_eq!(
            parse_error("a b"),
            (
                2,
                "Syntax error: extraneous input 'b' expecting <EOF>".to_owned()
            )
        );
        assert_eq!(
            parse_error("a +"),
            (
                3,
                format!("Syntax error: mismatched input '<EOF>' expecting {OPERAND}")
            )
        );
        assert_eq!(
            parse_error("while"),
            (0, "reserved identifier: while".to_owned())
        );
        assert_eq!(
            parse_error("99999999999999999999"),
            (0, "invalid int literal".to_owned())
        );

        let deep = "(".repeat(MAX_DEPTH + 1) + "a";
        assert_eq!(parse_error(&deep).1, TOO_DEEP);
        assert_eq!(parse_error(&["a"; MAX_DEPTH + 1].join(" + ")).1, TOO_DEEP);
    }

    #[test]
    fn long_logical_chains_stay_shallow() {
        let terms = ["a"; 5000].join(" || ");
        assert_eq!(parse(&terms).expect("many terms").depth, 14);
    }
}
