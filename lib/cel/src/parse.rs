//! Builds the tree of an expression out of its words, and puts loops in the place of macros.

use super::Problem;
use super::expression::{Constant, Expression, Node};
use super::macros;
use super::make::{DEPTH_MAX, Maker, Parsed, TOO_DEEP};
use super::token::{self, Token, Word};

const OPERAND: &str = "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, \
                       BYTES, IDENTIFIER}";

/// How tightly comparisons bind: less than any other operator on values.
const RELATION: u8 = 0;

/// Names that no variable can have.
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

/// Longest expression, in code points, as in Kubernetes.
const MAX_CODE_POINTS: usize = 100_000;

pub fn parse(text: &str) -> Parsed {
    let size = text.chars().count();
    if size > MAX_CODE_POINTS {
        let why = format!(
            "expression code point size exceeds limit: size: {size}, limit {MAX_CODE_POINTS}"
        );
        return Err(Problem::new(0, why));
    }
    let tokens = token::read(text).map_err(|(at, why)| Problem::new(at, why))?;
    let mut parser = Parser {
        tokens,
        next: 0,
        depth: 0,
        maker: Maker::new(text.len()),
    };
    let expression = parser.expression()?;
    match parser.peek() {
        Word::End => Ok(expression),
        other => {
            let shown = other.shown();
            Err(parser.syntax(format!("extraneous input '{shown}' expecting <EOF>")))
        }
    }
}

struct Parser {
    tokens: Vec<Token>,
    next: usize,
    depth: usize,
    maker: Maker,
}

impl Parser {
    /// The last token is the end, and it is never passed.
    fn token(&self) -> &Token {
        &self.tokens[self.next.min(self.tokens.len() - 1)]
    }

    fn peek(&self) -> &Word {
        &self.token().word
    }

    fn at(&self) -> usize {
        self.token().at
    }

    fn syntax(&self, why: String) -> Problem {
        Problem::new(self.at(), format!("Syntax error: {why}"))
    }

    fn is(&self, sign: &str) -> bool {
        matches!(self.peek(), Word::Sign(found) if *found == sign)
    }

    /// Passes a sign if it is the next word, and says where it was.
    fn take(&mut self, sign: &str) -> Option<usize> {
        let at = self.at();
        self.is(sign).then(|| {
            self.next += 1;
            at
        })
    }

    fn expect(&mut self, sign: &str) -> Parsed<usize> {
        match self.take(sign) {
            Some(at) => Ok(at),
            None => {
                let shown = self.peek().shown();
                Err(self.syntax(format!("mismatched input '{shown}' expecting '{sign}'")))
            }
        }
    }

    fn identifier(&mut self) -> Parsed<String> {
        if let Word::Name(name) = self.peek() {
            let name = name.clone();
            self.next += 1;
            return Ok(name);
        }
        let shown = self.peek().shown();
        Err(self.syntax(format!("mismatched input '{shown}' expecting IDENTIFIER")))
    }

    fn expression(&mut self) -> Parsed {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(Problem::new(self.at(), TOO_DEEP));
        }
        let condition = self.logic("||")?;
        let whole = match self.take("?") {
            None => condition,
            Some(at) => {
                let yes = self.logic("||")?;
                self.expect(":")?;
                let no = self.expression()?;
                self.maker.call(at, "_?_:_", vec![condition, yes, no])?
            }
        };
        self.depth -= 1;
        Ok(whole)
    }

    /// Terms between the same operator. They become a tree of little depth, however many there are.
    fn logic(&mut self, sign: &str) -> Parsed {
        let (name, inner) = match sign {
            "||" => ("_||_", Some("&&")),
            _ => ("_&&_", None),
        };
        let mut terms = Vec::new();
        let mut signs = Vec::new();
        loop {
            terms.push(match inner {
                Some(inner) => self.logic(inner)?,
                None => self.operators(RELATION)?,
            });
            match self.take(sign) {
                Some(at) => signs.push(at),
                None => return self.balance(name, terms, &signs),
            }
        }
    }

    fn balance(&mut self, name: &str, mut terms: Vec<Expression>, signs: &[usize]) -> Parsed {
        if signs.is_empty() {
            // One sign fewer than terms: this is the only one.
            return Ok(terms.swap_remove(0));
        }
        let middle = signs.len() / 2;
        let right = terms.split_off(middle + 1);
        let left = self.balance(name, terms, &signs[..middle])?;
        let right = self.balance(name, right, &signs[middle + 1..])?;
        self.maker.call(signs[middle], name, vec![left, right])
    }

    /// The operator that comes next, and how tightly it binds.
    fn operator(&self) -> Option<(&'static str, u8)> {
        Some(match self.peek() {
            Word::Sign("<") => ("_<_", RELATION),
            Word::Sign("<=") => ("_<=_", RELATION),
            Word::Sign(">") => ("_>_", RELATION),
            Word::Sign(">=") => ("_>=_", RELATION),
            Word::Sign("==") => ("_==_", RELATION),
            Word::Sign("!=") => ("_!=_", RELATION),
            Word::Name(word) if word == "in" => ("@in", RELATION),
            Word::Sign("+") => ("_+_", RELATION + 1),
            Word::Sign("-") => ("_-_", RELATION + 1),
            Word::Sign("*") => ("_*_", RELATION + 2),
            Word::Sign("/") => ("_/_", RELATION + 2),
            Word::Sign("%") => ("_%_", RELATION + 2),
            _ => return None,
        })
    }

    /// Operands between operators that bind at least as tightly.
    fn operators(&mut self, least: u8) -> Parsed {
        let mut left = self.signed()?;
        while let Some((name, level)) = self.operator().filter(|(_, level)| *level >= least) {
            let at = self.at();
            self.next += 1;
            let right = self.operators(level + 1)?;
            left = self.maker.call(at, name, vec![left, right])?;
        }
        Ok(left)
    }

    fn signed(&mut self) -> Parsed {
        for (sign, name) in [("!", "!_"), ("-", "-_")] {
            let Some(at) = self.take(sign) else {
                continue;
            };
            let mut odd = true;
            while self.take(sign).is_some() {
                odd = !odd;
            }
            // The sign of a number belongs to it: the lowest integer has no positive counterpart.
            if sign == "-" && odd && matches!(self.peek(), Word::Int(_) | Word::Double(_)) {
                let number = self.number(true)?;
                return self.members(number);
            }
            let operand = self.member()?;
            return if odd {
                self.maker.call(at, name, vec![operand])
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
        let mut whole = first;
        loop {
            if let Some(at) = self.take(".") {
                whole = self.part(at, whole)?;
            } else if let Some(at) = self.take("[") {
                let name = if self.take("?").is_some() {
                    "_[?_]"
                } else {
                    "_[_]"
                };
                let index = self.expression()?;
                self.expect("]")?;
                whole = self.maker.call(at, name, vec![whole, index])?;
            } else if self.is("{") {
                let Some(name) = whole.qualified() else {
                    return Ok(whole);
                };
                let at = self.expect("{")?;
                let fields = self.fields()?;
                whole = self.maker.make(at, Node::Message { name, fields })?;
            } else {
                return Ok(whole);
            }
        }
    }

    /// What follows a dot.
    fn part(&mut self, at: usize, of: Expression) -> Parsed {
        let maybe = self.take("?").is_some();
        let name_at = self.at();
        let name = match self.peek() {
            Word::Quoted(name) => {
                let name = name.clone();
                self.next += 1;
                name
            }
            _ => self.identifier()?,
        };
        if maybe {
            let name = self.maker.constant(name_at, Constant::Text(name))?;
            return self.maker.call(at, "_?._", vec![of, name]);
        }
        let Some(open) = self.take("(") else {
            let of = Box::new(of);
            let asks = false;
            return self.maker.make(at, Node::Field { of, name, asks });
        };
        let arguments = self.list(")")?;
        macros::member(&mut self.maker, open, of, &name, arguments)
    }

    /// Expressions up to the closing bracket.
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

    /// The fields of a message.
    fn fields(&mut self) -> Parsed<Vec<(String, Expression, bool)>> {
        let mut fields = Vec::new();
        while self.take("}").is_none() {
            let maybe = self.take("?").is_some();
            let name = match self.peek() {
                Word::Quoted(name) => {
                    let name = name.clone();
                    self.next += 1;
                    name
                }
                _ => self.identifier()?,
            };
            self.expect(":")?;
            fields.push((name, self.expression()?, maybe));
            if self.take(",").is_none() {
                self.expect("}")?;
                break;
            }
        }
        Ok(fields)
    }

    fn primary(&mut self) -> Parsed {
        let at = self.at();
        if self.take("(").is_some() {
            let inner = self.expression()?;
            self.expect(")")?;
            return Ok(inner);
        }
        if self.take("[").is_some() {
            let mut items = Vec::new();
            while self.take("]").is_none() {
                let maybe = self.take("?").is_some();
                items.push((self.expression()?, maybe));
                if self.take(",").is_none() {
                    self.expect("]")?;
                    break;
                }
            }
            return self.maker.make(at, Node::List(items));
        }
        if self.take("{").is_some() {
            let mut entries = Vec::new();
            while self.take("}").is_none() {
                let maybe = self.take("?").is_some();
                let key = self.expression()?;
                self.expect(":")?;
                entries.push((key, self.expression()?, maybe));
                if self.take(",").is_none() {
                    self.expect("}")?;
                    break;
                }
            }
            return self.maker.make(at, Node::Map(entries));
        }
        // A leading dot means a name from the outside, and here there is only one room.
        self.take(".");
        self.atom()
    }

    fn atom(&mut self) -> Parsed {
        let at = self.at();
        let constant = match self.peek().clone() {
            Word::Int(_) | Word::Uint(_) | Word::Double(_) => return self.number(false),
            Word::Text(text) => Constant::Text(text),
            Word::Bytes(bytes) => Constant::Bytes(bytes),
            Word::Name(name) => match name.as_str() {
                "true" => Constant::Bool(true),
                "false" => Constant::Bool(false),
                "null" => Constant::Null,
                "in" => return Err(self.operand()),
                _ if RESERVED.contains(&name.as_str()) => {
                    return Err(Problem::new(at, format!("reserved identifier: {name}")));
                }
                _ => {
                    self.next += 1;
                    let Some(open) = self.take("(") else {
                        return self.maker.name(at, &name);
                    };
                    let arguments = self.list(")")?;
                    return macros::global(&mut self.maker, open, &name, arguments);
                }
            },
            Word::Quoted(_) | Word::Sign(_) | Word::End => return Err(self.operand()),
        };
        self.next += 1;
        self.maker.constant(at, constant)
    }

    fn operand(&self) -> Problem {
        let shown = self.peek().shown();
        self.syntax(format!("mismatched input '{shown}' expecting {OPERAND}"))
    }

    fn number(&mut self, negative: bool) -> Parsed {
        let at = self.at();
        let sign = if negative { "-" } else { "" };
        let digits = |text: &str| match text.strip_prefix("0x") {
            Some(digits) => (format!("{sign}{digits}"), 16),
            None => (format!("{sign}{text}"), 10),
        };
        let constant = match self.peek() {
            Word::Int(text) => {
                let (digits, radix) = digits(text);
                i64::from_str_radix(&digits, radix)
                    .map(Constant::Int)
                    .map_err(|_| "invalid int literal")
            }
            Word::Uint(text) => {
                let (digits, radix) = digits(text);
                u64::from_str_radix(&digits, radix)
                    .map(Constant::Uint)
                    .map_err(|_| "invalid uint literal")
            }
            Word::Double(text) => format!("{sign}{text}")
                .parse()
                .map(Constant::Double)
                .map_err(|_| "invalid double literal"),
            _ => return Err(self.operand()),
        };
        let constant = constant.map_err(|why| Problem::new(at, why))?;
        self.next += 1;
        self.maker.constant(at, constant)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tree in brackets.
    fn shown(of: &Expression) -> String {
        let list = |items: &[Expression]| items.iter().map(shown).collect::<Vec<_>>().join(" ");
        match &of.node {
            Node::Constant(Constant::Int(number)) => number.to_string(),
            Node::Constant(other) => format!("{other:?}"),
            Node::Name(name) => name.clone(),
            Node::Field { of, name, asks } => {
                format!("{}.{name}{}", shown(of), if *asks { "?" } else { "" })
            }
            Node::Call(call) => {
                let target = call.target.as_ref().map(|target| shown(target) + " ");
                let target = target.unwrap_or_default();
                format!("({} {target}{})", call.name, list(&call.arguments))
            }
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn operators_bind_as_they_should() {
        for (text, tree) in [
            ("1 + 2 * 3", "(_+_ 1 (_*_ 2 3))"),
            ("a && b || c ? d : e", "(_?_:_ (_||_ (_&&_ a b) c) d e)"),
            ("!a.b == -1", "(_==_ (!_ a.b) -1)"),
            ("- - a", "a"),
            ("a in b.c[0]", "(@in a (_[_] b.c 0))"),
            ("a.f(b, c).d", "(f a b c).d"),
            ("has(a.b.c)", "a.b.c?"),
            ("-9223372036854775808", "-9223372036854775808"),
            ("a.?b", "(_?._ a Text(\"b\"))"),
        ] {
            assert_eq!(shown(&parse(text).expect(text)), tree, "{text}");
        }
    }

    #[test]
    fn what_cannot_be_read_is_told_with_its_place() {
        let refused = |text: &str| {
            let problem = parse(text).expect_err(text);
            (problem.at, problem.why)
        };
        assert_eq!(
            refused("a b"),
            (
                2,
                "Syntax error: extraneous input 'b' expecting <EOF>".to_owned()
            )
        );
        assert_eq!(
            refused("a +"),
            (
                3,
                format!("Syntax error: mismatched input '<EOF>' expecting {OPERAND}")
            )
        );
        assert_eq!(
            refused("while"),
            (0, "reserved identifier: while".to_owned())
        );
        assert_eq!(
            refused("99999999999999999999"),
            (0, "invalid int literal".to_owned())
        );
        let deep = "(".repeat(DEPTH_MAX + 1) + "a";
        assert_eq!(refused(&deep).1, TOO_DEEP);
        assert_eq!(refused(&["a"; DEPTH_MAX + 1].join(" + ")).1, TOO_DEEP);
    }

    #[test]
    fn many_terms_make_no_deep_tree() {
        let terms = ["a"; 5000].join(" || ");
        assert_eq!(parse(&terms).expect("many terms").depth, 14);
    }
}
