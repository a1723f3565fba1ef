//! CEL lexer: splits the source of an expression into tokens.

/// A token and its character offset in the source.
#[derive(Clone, Debug, PartialEq)]
pub struct Token {
    pub offset: usize,
    pub kind: TokenKind,
}

#[derive(Clone, Debug, PartialEq)]
pub enum TokenKind {
    Ident(String),
    /// A field name in backquotes.
    Quoted(String),
    Int(String),
    Uint(String),
    Double(String),
    String(String),
    Bytes(Vec<u8>),
    /// An operator, bracket or other punctuation.
    Symbol(&'static str),
    End,
}

impl TokenKind {
    /// Returns the token as it appears in error messages.
    pub fn display(&self) -> String {
        match self {
            TokenKind::Ident(text)
            | TokenKind::Quoted(text)
            | TokenKind::Int(text)
            | TokenKind::Uint(text)
            | TokenKind::Double(text) => text.clone(),
            TokenKind::String(text) => format!("{text:?}"),
            TokenKind::Bytes(_) => "b\"...\"".to_owned(),
            TokenKind::Symbol(symbol) => (*symbol).to_owned(),
            TokenKind::End => "<EOF>".to_owned(),
        }
    }
}

/// Operators and punctuation. Longer symbols come first, so that `<=` is not lexed as `<`.
const SYMBOLS: [&str; 24] = [
    "==", "!=", "<=", ">=", "&&", "||", "<", ">", "[", "]", "{", "}", "(", ")", ".", ",", "-", "!",
    "?", ":", "+", "*", "/", "%",
];

/// Tokenizes the source. An error contains the character offset and a message.
pub fn tokenize(text: &str) -> Result<Vec<Token>, (usize, String)> {
    let mut lexer = Lexer {
        chars: text.chars().collect(),
        position: 0,
    };
    let mut tokens = Vec::new();
    loop {
        lexer.skip();
        let at = lexer.position;
        let kind = lexer.next_token()?;
        let done = kind == TokenKind::End;
        tokens.push(Token { offset: at, kind });
        if done {
            return Ok(tokens);
        }
    }
}

struct Lexer {
    chars: Vec<char>,
    position: usize,
}

impl Lexer {
    fn peek(&self, ahead: usize) -> Option<char> {
        self.chars.get(self.position + ahead).copied()
    }

    fn starts_with(&self, text: &str) -> bool {
        text.chars()
            .enumerate()
            .all(|(index, ch)| self.peek(index) == Some(ch))
    }

    /// Skips whitespace and comments.
    fn skip(&mut self) {
        while let Some(ch) = self.peek(0) {
            if matches!(ch, ' ' | '\t' | '\r' | '\n' | '\u{c}') {
                self.position += 1;
            } else if self.starts_with("//") {
                while self.peek(0).is_some_and(|ch| ch != '\n') {
                    self.position += 1;
                }
            } else {
                return;
            }
        }
    }

    fn take_while(&mut self, keep: impl Fn(char) -> bool) -> String {
        let mut consumed = String::new();
        while let Some(ch) = self.peek(0).filter(|ch| keep(*ch)) {
            consumed.push(ch);
            self.position += 1;
        }
        consumed
    }

    fn next_token(&mut self) -> Result<TokenKind, (usize, String)> {
        let Some(first) = self.peek(0) else {
            return Ok(TokenKind::End);
        };
        if let Some(text) = self.quoted()? {
            return Ok(text);
        }

        let digit_follows = self.peek(1).is_some_and(|next| next.is_ascii_digit());
        if first.is_ascii_digit() || first == '.' && digit_follows {
            return Ok(self.number());
        }
        if first == '_' || first.is_ascii_alphabetic() {
            let name = self.take_while(|ch| ch == '_' || ch.is_ascii_alphanumeric());
            return Ok(TokenKind::Ident(name));
        }

        if first == '`' {
            let start = self.position;
            self.position += 1;
            let name = self.take_while(|ch| {
                ch.is_ascii_alphanumeric() || matches!(ch, '_' | '.' | '-' | '/' | ' ')
            });
            if name.is_empty() || self.peek(0) != Some('`') {
                return Err((
                    start,
                    "Syntax error: token recognition error at: '`'".into(),
                ));
            }
            self.position += 1;
            return Ok(TokenKind::Quoted(name));
        }

        match SYMBOLS.into_iter().find(|symbol| self.starts_with(symbol)) {
            Some(symbol) => {
                self.position += symbol.len();
                Ok(TokenKind::Symbol(symbol))
            }
            None => Err((
                self.position,
                format!("Syntax error: token recognition error at: '{first}'"),
            )),
        }
    }

    fn number(&mut self) -> TokenKind {
        let digit = |ch: char| ch.is_ascii_digit();
        if self.starts_with("0x") && self.peek(2).is_some_and(|next| next.is_ascii_hexdigit()) {
            self.position += 2;
            let digits = self.take_while(|ch| ch.is_ascii_hexdigit());
            return self.integer_token(format!("0x{digits}"));
        }

        let mut text = self.take_while(digit);
        let mut double = false;
        if self.peek(0) == Some('.') && self.peek(1).is_some_and(digit) {
            double = true;
            self.position += 1;
            text.push('.');
            text += &self.take_while(digit);
        }

        if matches!(self.peek(0), Some('e' | 'E')) {
            let signed = usize::from(matches!(self.peek(1), Some('+' | '-')));
            if self.peek(1 + signed).is_some_and(digit) {
                double = true;
                for _ in 0..=signed {
                    text.extend(self.peek(0));
                    self.position += 1;
                }
                text += &self.take_while(digit);
            }
        }

        if double {
            TokenKind::Double(text)
        } else {
            self.integer_token(text)
        }
    }

    fn integer_token(&mut self, text: String) -> TokenKind {
        if matches!(self.peek(0), Some('u' | 'U')) {
            self.position += 1;
            return TokenKind::Uint(text);
        }
        TokenKind::Int(text)
    }

    /// Lexes a string or bytes literal, if one starts at the current position.
    fn quoted(&mut self) -> Result<Option<TokenKind>, (usize, String)> {
        let start = self.position;
        let prefix: String = (0..2)
            .map_while(|ahead| self.peek(ahead).filter(char::is_ascii_alphabetic))
            .collect::<String>()
            .to_lowercase();
        let (bytes, raw) = match prefix.as_str() {
            "" => (false, false),
            "r" => (false, true),
            "b" => (true, false),
            "br" => (true, true),
            _ => return Ok(None),
        };

        let Some(quote @ ('"' | '\'')) = self.peek(prefix.len()) else {
            return Ok(None);
        };
        self.position += prefix.len();
        let long: String = [quote; 3].iter().collect();
        let end = if self.starts_with(&long) {
            long
        } else {
            quote.to_string()
        };
        self.position += end.len();

        let mut content = Vec::new();
        while !self.starts_with(&end) {
            let ch = self.peek(0).filter(|ch| {
                // Only triple-quoted strings can span lines.
                end.len() == 3 || !matches!(ch, '\n' | '\r')
            });
            let Some(ch) = ch else {
                let literal: String = self.chars[start..self.position].iter().collect();
                let message = format!("Syntax error: token recognition error at: '{literal}'");
                return Err((start, message));
            };
            self.position += 1;
            if ch == '\\' && !raw {
                self.escape(bytes, &mut content)?;
            } else {
                let mut buffer = [0; 4];
                content.extend_from_slice(ch.encode_utf8(&mut buffer).as_bytes());
            }
        }

        self.position += end.len();
        if bytes {
            return Ok(Some(TokenKind::Bytes(content)));
        }
        match String::from_utf8(content) {
            Ok(text) => Ok(Some(TokenKind::String(text))),
            Err(_) => Err((start, "invalid UTF-8 in a string".to_owned())),
        }
    }

    /// Decodes the escape sequence that follows a backslash.
    fn escape(&mut self, bytes: bool, content: &mut Vec<u8>) -> Result<(), (usize, String)> {
        let start = self.position - 1;
        let invalid = || (start, "unable to unescape string".to_owned());
        let ch = self.peek(0).ok_or_else(invalid)?;
        self.position += 1;
        let plain = match ch {
            'a' => 0x07,
            'b' => 0x08,
            'f' => 0x0c,
            'n' => b'\n',
            'r' => b'\r',
            't' => b'\t',
            'v' => 0x0b,
            '\\' | '\'' | '"' | '`' | '?' => ch as u8,
            _ => {
                let (digits, radix) = match ch {
                    'x' | 'X' => (2, 16),
                    'u' if !bytes => (4, 16),
                    'U' if !bytes => (8, 16),
                    '0'..='3' => {
                        self.position -= 1;
                        (3, 8)
                    }
                    _ => return Err(invalid()),
                };
                let mut number = 0;
                for _ in 0..digits {
                    let digit = self.peek(0).and_then(|ch| ch.to_digit(radix));
                    number = number * radix + digit.ok_or_else(invalid)?;
                    self.position += 1;
                }
                if bytes {
                    // Two hexadecimal digits, or three octal digits that start with 0 to 3, always fit in one byte.
                    content.push(u8::try_from(number).map_err(|_| invalid())?);
                } else {
                    let ch = char::from_u32(number).ok_or_else(invalid)?;
                    let mut buffer = [0; 4];
                    content.extend_from_slice(ch.encode_utf8(&mut buffer).as_bytes());
                }
                return Ok(());
            }
        };
        content.push(plain);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token_kinds(text: &str) -> Vec<TokenKind> {
        let tokens = tokenize(text).expect(text);
        tokens.into_iter().map(|token| token.kind).collect()
    }

    #[test]
    fn tokens_are_recognized() {
        assert_eq!(
            token_kinds("a.b<=1u && 0x1F != .5e-3 // rest"),
            [
                TokenKind::Ident("a".into()),
                TokenKind::Symbol("."),
                TokenKind::Ident("b".into()),
                TokenKind::Symbol("<="),
                TokenKind::Uint("1".into()),
                TokenKind::Symbol("&&"),
                TokenKind::Int("0x1F".into()),
                TokenKind::Symbol("!="),
                TokenKind::Double(".5e-3".into()),
                TokenKind::End,
            ]
        );
    }

    #[test]
    fn string_escapes_are_decoded() {
        for (text, expected) in [
            (r#""a\"b""#, "a\"b"),
            (r"'\u00e9\x41\101\n'", "éAA\n"),
            (r"r'\d+'", r"\d+"),
            ("'''it's\ntwo'''", "it's\ntwo"),
        ] {
            assert_eq!(
                token_kinds(text)[0],
                TokenKind::String(expected.to_owned()),
                "{text}"
            );
        }
        assert_eq!(token_kinds(r"b'\xff'")[0], TokenKind::Bytes(vec![0xff]));
        assert_eq!(
            token_kinds("`a.b/c`")[0],
            TokenKind::Quoted("a.b/c".to_owned())
        );
    }

    #[test]
    fn invalid_tokens_are_rejected_with_offset() {
        assert_eq!(
            tokenize("a # b"),
            Err((
                2,
                "Syntax error: token recognition error at: '#'".to_owned()
            ))
        );
        for invalid in ["'open", "\"two\nlines\"", r"'\q'", r"'\ud800'", "&", "|a"] {
            assert!(tokenize(invalid).is_err(), "{invalid}");
        }
    }
}
