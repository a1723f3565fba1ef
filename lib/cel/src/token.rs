//! Reads the text of an expression into its words.

/// A word, and how many characters stand before it.
#[derive(Clone, Debug, PartialEq)]
pub struct Token {
    pub at: usize,
    pub word: Word,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Word {
    Name(String),
    /// A field's name in backquotes.
    Quoted(String),
    Int(String),
    Uint(String),
    Double(String),
    Text(String),
    Bytes(Vec<u8>),
    /// An operator or a bracket.
    Sign(&'static str),
    End,
}

impl Word {
    /// As it is told in errors.
    pub fn shown(&self) -> String {
        match self {
            Word::Name(text)
            | Word::Quoted(text)
            | Word::Int(text)
            | Word::Uint(text)
            | Word::Double(text) => text.clone(),
            Word::Text(text) => format!("{text:?}"),
            Word::Bytes(_) => "b\"...\"".to_owned(),
            Word::Sign(sign) => (*sign).to_owned(),
            Word::End => "<EOF>".to_owned(),
        }
    }
}

/// Longer ones first, so that `<=` is not read as `<`.
const SIGNS: [&str; 24] = [
    "==", "!=", "<=", ">=", "&&", "||", "<", ">", "[", "]", "{", "}", "(", ")", ".", ",", "-", "!",
    "?", ":", "+", "*", "/", "%",
];

/// Reads all words. The error says where it is and what is wrong.
pub fn read(text: &str) -> Result<Vec<Token>, (usize, String)> {
    let mut reader = Reader {
        letters: text.chars().collect(),
        at: 0,
    };
    let mut tokens = Vec::new();
    loop {
        reader.skip();
        let at = reader.at;
        let word = reader.word()?;
        let done = word == Word::End;
        tokens.push(Token { at, word });
        if done {
            return Ok(tokens);
        }
    }
}

struct Reader {
    letters: Vec<char>,
    at: usize,
}

impl Reader {
    fn peek(&self, ahead: usize) -> Option<char> {
        self.letters.get(self.at + ahead).copied()
    }

    fn starts_with(&self, text: &str) -> bool {
        text.chars()
            .enumerate()
            .all(|(index, letter)| self.peek(index) == Some(letter))
    }

    /// Blanks and comments.
    fn skip(&mut self) {
        while let Some(letter) = self.peek(0) {
            if matches!(letter, ' ' | '\t' | '\r' | '\n' | '\u{c}') {
                self.at += 1;
            } else if self.starts_with("//") {
                while self.peek(0).is_some_and(|letter| letter != '\n') {
                    self.at += 1;
                }
            } else {
                return;
            }
        }
    }

    fn take_while(&mut self, keep: impl Fn(char) -> bool) -> String {
        let mut taken = String::new();
        while let Some(letter) = self.peek(0).filter(|letter| keep(*letter)) {
            taken.push(letter);
            self.at += 1;
        }
        taken
    }

    fn word(&mut self) -> Result<Word, (usize, String)> {
        let Some(first) = self.peek(0) else {
            return Ok(Word::End);
        };
        if let Some(text) = self.quoted()? {
            return Ok(text);
        }
        let digit_follows = self.peek(1).is_some_and(|next| next.is_ascii_digit());
        if first.is_ascii_digit() || first == '.' && digit_follows {
            return Ok(self.number());
        }
        if first == '_' || first.is_ascii_alphabetic() {
            let name = self.take_while(|letter| letter == '_' || letter.is_ascii_alphanumeric());
            return Ok(Word::Name(name));
        }
        if first == '`' {
            let start = self.at;
            self.at += 1;
            let name = self.take_while(|letter| {
                letter.is_ascii_alphanumeric() || matches!(letter, '_' | '.' | '-' | '/' | ' ')
            });
            if name.is_empty() || self.peek(0) != Some('`') {
                return Err((
                    start,
                    "Syntax error: token recognition error at: '`'".into(),
                ));
            }
            self.at += 1;
            return Ok(Word::Quoted(name));
        }
        match SIGNS.into_iter().find(|sign| self.starts_with(sign)) {
            Some(sign) => {
                self.at += sign.len();
                Ok(Word::Sign(sign))
            }
            None => Err((
                self.at,
                format!("Syntax error: token recognition error at: '{first}'"),
            )),
        }
    }

    fn number(&mut self) -> Word {
        let digit = |letter: char| letter.is_ascii_digit();
        if self.starts_with("0x") && self.peek(2).is_some_and(|next| next.is_ascii_hexdigit()) {
            self.at += 2;
            let digits = self.take_while(|letter| letter.is_ascii_hexdigit());
            return self.whole(format!("0x{digits}"));
        }
        let mut text = self.take_while(digit);
        let mut double = false;
        if self.peek(0) == Some('.') && self.peek(1).is_some_and(digit) {
            double = true;
            self.at += 1;
            text.push('.');
            text += &self.take_while(digit);
        }
        if matches!(self.peek(0), Some('e' | 'E')) {
            let signed = usize::from(matches!(self.peek(1), Some('+' | '-')));
            if self.peek(1 + signed).is_some_and(digit) {
                double = true;
                for _ in 0..=signed {
                    text.extend(self.peek(0));
                    self.at += 1;
                }
                text += &self.take_while(digit);
            }
        }
        if double {
            Word::Double(text)
        } else {
            self.whole(text)
        }
    }

    fn whole(&mut self, text: String) -> Word {
        if matches!(self.peek(0), Some('u' | 'U')) {
            self.at += 1;
            return Word::Uint(text);
        }
        Word::Int(text)
    }

    /// A text or bytes, if one starts here.
    fn quoted(&mut self) -> Result<Option<Word>, (usize, String)> {
        let start = self.at;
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
        self.at += prefix.len();
        let long: String = [quote; 3].iter().collect();
        let end = if self.starts_with(&long) {
            long
        } else {
            quote.to_string()
        };
        self.at += end.len();
        let mut content = Vec::new();
        while !self.starts_with(&end) {
            let letter = self.peek(0).filter(|letter| {
                // Only three quotes hold a text together over lines.
                end.len() == 3 || !matches!(letter, '\n' | '\r')
            });
            let Some(letter) = letter else {
                let shown: String = self.letters[start..self.at].iter().collect();
                let why = format!("Syntax error: token recognition error at: '{shown}'");
                return Err((start, why));
            };
            self.at += 1;
            if letter == '\\' && !raw {
                self.escape(bytes, &mut content)?;
            } else {
                let mut buffer = [0; 4];
                content.extend_from_slice(letter.encode_utf8(&mut buffer).as_bytes());
            }
        }
        self.at += end.len();
        if bytes {
            return Ok(Some(Word::Bytes(content)));
        }
        match String::from_utf8(content) {
            Ok(text) => Ok(Some(Word::Text(text))),
            Err(_) => Err((start, "invalid UTF-8 in a string".to_owned())),
        }
    }

    /// What stands for another character, behind its backslash.
    fn escape(&mut self, bytes: bool, content: &mut Vec<u8>) -> Result<(), (usize, String)> {
        let start = self.at - 1;
        let wrong = || (start, "unable to unescape string".to_owned());
        let letter = self.peek(0).ok_or_else(wrong)?;
        self.at += 1;
        let plain = match letter {
            'a' => 0x07,
            'b' => 0x08,
            'f' => 0x0c,
            'n' => b'\n',
            'r' => b'\r',
            't' => b'\t',
            'v' => 0x0b,
            '\\' | '\'' | '"' | '`' | '?' => letter as u8,
            _ => {
                let (digits, radix) = match letter {
                    'x' | 'X' => (2, 16),
                    'u' if !bytes => (4, 16),
                    'U' if !bytes => (8, 16),
                    '0'..='3' => {
                        self.at -= 1;
                        (3, 8)
                    }
                    _ => return Err(wrong()),
                };
                let mut number = 0;
                for _ in 0..digits {
                    let digit = self.peek(0).and_then(|letter| letter.to_digit(radix));
                    number = number * radix + digit.ok_or_else(wrong)?;
                    self.at += 1;
                }
                if bytes {
                    // At most two hexadecimal or three octal digits from 0 to 3: one byte.
                    content.push(u8::try_from(number).map_err(|_| wrong())?);
                } else {
                    let letter = char::from_u32(number).ok_or_else(wrong)?;
                    let mut buffer = [0; 4];
                    content.extend_from_slice(letter.encode_utf8(&mut buffer).as_bytes());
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

    fn words(text: &str) -> Vec<Word> {
        let tokens = read(text).expect(text);
        tokens.into_iter().map(|token| token.word).collect()
    }

    #[test]
    fn words_are_told_apart() {
        assert_eq!(
            words("a.b<=1u && 0x1F != .5e-3 // rest"),
            [
                Word::Name("a".into()),
                Word::Sign("."),
                Word::Name("b".into()),
                Word::Sign("<="),
                Word::Uint("1".into()),
                Word::Sign("&&"),
                Word::Int("0x1F".into()),
                Word::Sign("!="),
                Word::Double(".5e-3".into()),
                Word::End,
            ]
        );
    }

    #[test]
    fn texts_are_read_with_what_their_backslashes_mean() {
        for (text, meant) in [
            (r#""a\"b""#, "a\"b"),
            (r"'\u00e9\x41\101\n'", "éAA\n"),
            (r"r'\d+'", r"\d+"),
            ("'''it's\ntwo'''", "it's\ntwo"),
        ] {
            assert_eq!(words(text)[0], Word::Text(meant.to_owned()), "{text}");
        }
        assert_eq!(words(r"b'\xff'")[0], Word::Bytes(vec![0xff]));
        assert_eq!(words("`a.b/c`")[0], Word::Quoted("a.b/c".to_owned()));
    }

    #[test]
    fn what_is_no_word_is_refused_where_it_stands() {
        assert_eq!(
            read("a # b"),
            Err((
                2,
                "Syntax error: token recognition error at: '#'".to_owned()
            ))
        );
        for wrong in ["'open", "\"two\nlines\"", r"'\q'", r"'\ud800'", "&", "|a"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
