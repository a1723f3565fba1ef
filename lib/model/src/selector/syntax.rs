//! Parser for the string syntax of label selectors: `app=web,tier in (a,b),!old`.

use std::collections::BTreeSet;

use super::{InvalidRequirement, Operator, Requirement, check_key, requirement};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Token {
    Error,
    End,
    Close,
    Comma,
    Not,
    DoubleEquals,
    Equals,
    Greater,
    Identifier,
    In,
    Less,
    NotEquals,
    NotIn,
    Open,
}

fn symbol(text: &str) -> Option<Token> {
    Some(match text {
        ")" => Token::Close,
        "," => Token::Comma,
        "!" => Token::Not,
        "==" => Token::DoubleEquals,
        "=" => Token::Equals,
        ">" => Token::Greater,
        "<" => Token::Less,
        "!=" => Token::NotEquals,
        "(" => Token::Open,
        _ => return None,
    })
}

fn is_symbol(c: char) -> bool {
    matches!(c, '=' | '!' | '(' | ')' | ',' | '>' | '<')
}

fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\r' | '\n')
}

/// Maximum selector length. The limit is far longer than any real selector, and bounds the number of requirements that
/// the server builds for one request.
const SELECTOR_MAX_BYTES: usize = 16 * 1024;

/// The reason that a selector string cannot be parsed, with the same text as Kubernetes.
#[derive(Debug, thiserror::Error)]
pub(super) enum SyntaxError {
    #[error("selector is {bytes} bytes long, more than {SELECTOR_MAX_BYTES}")]
    TooLong { bytes: usize },
    #[error("found '{found}', expected: {expected}")]
    UnexpectedToken {
        found: String,
        expected: &'static str,
    },
    #[error("found '{found}' expected: '('")]
    MissingParenthesis { found: String },
    #[error(transparent)]
    InvalidRequirement(#[from] InvalidRequirement),
    #[error("unable to parse requirement: {0}")]
    InRequirement(Box<SyntaxError>),
}

fn unexpected(found: &str, expected: &'static str) -> SyntaxError {
    SyntaxError::UnexpectedToken {
        found: found.to_owned(),
        expected,
    }
}

/// Checks the length of a label or field selector.
pub(super) fn check_length(text: &str) -> Result<(), SyntaxError> {
    if text.len() > SELECTOR_MAX_BYTES {
        return Err(SyntaxError::TooLong { bytes: text.len() });
    }
    Ok(())
}

fn scan(text: &str) -> Result<Vec<(Token, String)>, SyntaxError> {
    check_length(text)?;
    let mut tokens = Vec::new();
    let mut rest = text.trim_start_matches(is_blank);
    while let Some(first) = rest.chars().next() {
        let length;
        if is_symbol(first) {
            // Take the longest run of symbols that forms a token.
            let two = rest.get(..2).and_then(symbol);
            let token = two.or_else(|| symbol(&rest[..1])).unwrap_or(Token::Error);
            length = if two.is_some() { 2 } else { 1 };
            tokens.push((token, rest[..length].to_string()));
        } else {
            length = rest
                .find(|c| is_symbol(c) || is_blank(c))
                .unwrap_or(rest.len());
            let word = &rest[..length];
            let token = match word {
                "in" => Token::In,
                "notin" => Token::NotIn,
                _ => Token::Identifier,
            };
            tokens.push((token, word.to_string()));
        }
        rest = rest[length..].trim_start_matches(is_blank);
    }
    tokens.push((Token::End, String::new()));
    Ok(tokens)
}

/// Parses a selector into its requirements, in source order.
pub(super) fn parse(text: &str) -> Result<Vec<Requirement>, SyntaxError> {
    let mut parser = Parser {
        tokens: scan(text)?,
        position: 0,
    };
    parser.parse()
}

struct Parser {
    tokens: Vec<(Token, String)>,
    position: usize,
}

impl Parser {
    /// Returns the next token, treating `in` and `notin` as identifiers.
    fn peek(&self) -> (Token, &str) {
        let (token, text) = self.peek_operator();
        match token {
            Token::In | Token::NotIn => (Token::Identifier, text),
            _ => (token, text),
        }
    }

    fn peek_operator(&self) -> (Token, &str) {
        // Clamp to the last token, which is always `End`.
        let index = self.position.min(self.tokens.len() - 1);
        let (token, text) = &self.tokens[index];
        (*token, text)
    }

    fn take(&mut self) -> (Token, String) {
        let (token, text) = self.peek();
        let next = (token, text.to_string());
        self.position += 1;
        next
    }

    fn parse(&mut self) -> Result<Vec<Requirement>, SyntaxError> {
        let mut requirements = Vec::new();
        loop {
            let (token, text) = self.peek();
            match token {
                Token::Identifier | Token::Not => {}
                Token::End => return Ok(requirements),
                _ => {
                    return Err(unexpected(text, "!, identifier, or 'end of string'"));
                }
            }
            let requirement = self
                .requirement()
                .map_err(|error| SyntaxError::InRequirement(Box::new(error)))?;
            requirements.push(requirement);
            let (token, text) = self.take();
            match token {
                Token::End => return Ok(requirements),
                Token::Comma => {
                    let (token, text) = self.peek();
                    if token != Token::Identifier && token != Token::Not {
                        return Err(unexpected(text, "identifier after ','"));
                    }
                }
                _ => return Err(unexpected(&text, "',' or 'end of string'")),
            }
        }
    }

    fn requirement(&mut self) -> Result<Requirement, SyntaxError> {
        let (mut token, mut key) = self.take();
        let negated = token == Token::Not;
        if negated {
            (token, key) = self.take();
        }
        if token != Token::Identifier {
            return Err(unexpected(&key, "identifier"));
        }

        check_key(&key)?;
        if negated {
            return Ok(requirement(key, Operator::DoesNotExist, BTreeSet::new())?);
        }
        if matches!(self.peek().0, Token::End | Token::Comma) {
            return Ok(requirement(key, Operator::Exists, BTreeSet::new())?);
        }

        let (token, text) = self.peek_operator();
        let operator = match token {
            Token::In => Operator::In,
            Token::NotIn => Operator::NotIn,
            Token::Equals => Operator::Equals,
            Token::DoubleEquals => Operator::DoubleEquals,
            Token::NotEquals => Operator::NotEquals,
            Token::Greater => Operator::GreaterThan,
            Token::Less => Operator::LessThan,
            _ => {
                return Err(unexpected(text, "in, notin, =, ==, !=, gt, lt"));
            }
        };
        self.position += 1;

        let values = match operator {
            Operator::In | Operator::NotIn => self.values()?,
            _ => BTreeSet::from([self.exact_value()?]),
        };
        Ok(requirement(key, operator, values)?)
    }

    fn values(&mut self) -> Result<BTreeSet<String>, SyntaxError> {
        let (token, text) = self.take();
        if token != Token::Open {
            return Err(SyntaxError::MissingParenthesis { found: text });
        }
        let (token, text) = self.peek();
        match token {
            Token::Identifier | Token::Comma => {}
            Token::Close => {
                self.position += 1;
                return Ok(BTreeSet::from([String::new()]));
            }
            _ => return Err(unexpected(text, "',', ')' or identifier")),
        }
        let values = self.identifiers()?;
        let (token, text) = self.take();
        if token != Token::Close {
            return Err(unexpected(&text, "')'"));
        }
        Ok(values)
    }

    /// Parses a list of possibly empty identifiers, stopping before the closing parenthesis.
    fn identifiers(&mut self) -> Result<BTreeSet<String>, SyntaxError> {
        let mut values = BTreeSet::new();
        loop {
            let (token, text) = self.take();
            match token {
                Token::Identifier => {
                    values.insert(text);
                    match self.peek() {
                        (Token::Comma, _) => {}
                        (Token::Close, _) => return Ok(values),
                        (_, text) => return Err(unexpected(text, "',' or ')'")),
                    }
                }
                Token::Comma => {
                    if values.is_empty() {
                        values.insert(String::new());
                    }
                    match self.peek().0 {
                        Token::Close => {
                            values.insert(String::new());
                            return Ok(values);
                        }
                        Token::Comma => {
                            self.position += 1;
                            values.insert(String::new());
                        }
                        _ => {}
                    }
                }
                _ => return Err(unexpected(&text, "',', or identifier")),
            }
        }
    }

    fn exact_value(&mut self) -> Result<String, SyntaxError> {
        if matches!(self.peek().0, Token::End | Token::Comma) {
            return Ok(String::new());
        }
        match self.take() {
            (Token::Identifier, text) => Ok(text),
            (_, text) => Err(unexpected(&text, "identifier")),
        }
    }
}
