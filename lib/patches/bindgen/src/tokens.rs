//! Tokenizer for C headers. It skips comments and preprocessor directives.

/// An identifier, number or punctuation character, with its 1-based line number.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Token<'a> {
    pub text: &'a str,
    pub line: usize,
}

/// Tokenizes a header. `#ifdef __cplusplus` sections are skipped; macros and includes are not expanded.
pub fn tokens(text: &str) -> Vec<Token<'_>> {
    let mut found = Vec::new();
    let mut rest = text;
    let mut line = 1;
    let mut only_cplusplus = false;
    while let Some(first) = rest.chars().next() {
        let length = if rest.starts_with("/*") {
            rest.find("*/").map_or(rest.len(), |end| end + 2)
        } else if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if first == '#' {
            let end = rest.find('\n').unwrap_or(rest.len());
            match rest[..end].trim_end() {
                "#ifdef __cplusplus" => only_cplusplus = true,
                "#endif" => only_cplusplus = false,
                _ => (),
            }
            end
        } else if is_word(first) {
            rest.find(|character| !is_word(character))
                .unwrap_or(rest.len())
        } else {
            first.len_utf8()
        };

        let (token, after) = rest.split_at(length);
        let is_code = !first.is_whitespace()
            && first != '#'
            && !token.starts_with("/*")
            && !token.starts_with("//");
        if is_code && !only_cplusplus {
            found.push(Token { text: token, line });
        }
        line += token.matches('\n').count();
        rest = after;
    }
    found
}

fn is_word(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}
