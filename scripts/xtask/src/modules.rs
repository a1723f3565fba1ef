//! A scanner for the module declarations of a crate and the paths that refer to its own items.
//!
//! Comments, literals and items under `#[cfg(test)]` are ignored. Macros are not expanded.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;

const CFG_TEST: [&str; 7] = ["#", "[", "cfg", "(", "test", ")", "]"];

/// File contents by their path relative to `src`.
pub type Sources = BTreeMap<String, String>;

/// Reads the Rust files in the `src` directory of a crate.
pub fn read_sources(crate_directory: &Path) -> Result<Sources> {
    let src = crate_directory.join("src");
    let mut sources = Sources::new();
    if src.exists() {
        for file in crate::sources(&src)? {
            sources.insert(
                crate::relative(&src, &file),
                std::fs::read_to_string(&file)?,
            );
        }
    }
    Ok(sources)
}

/// A `mod` declaration.
#[derive(Clone)]
pub struct Module<'a> {
    /// The path of the module, relative to the crate root.
    pub path: Vec<&'a str>,
    /// Whether the body follows the declaration in the same file.
    pub inline: bool,
}

impl Module<'_> {
    /// Returns the path and the contents of the module's file.
    pub fn file<'s>(&self, sources: &'s Sources) -> Option<(&'s str, &'s str)> {
        let stem = self.path.join("/");
        let (path, text) = sources
            .get_key_value(&format!("{stem}.rs"))
            .or_else(|| sources.get_key_value(&format!("{stem}/mod.rs")))?;
        Some((path, text))
    }
}

/// A path in a `use` declaration, or a path that starts with `crate`, `super` or `self`.
#[derive(Clone)]
pub struct Reference<'a> {
    pub line: usize,
    /// The module in which the path is written.
    pub module: Vec<&'a str>,
    /// The path, relative to the crate root.
    pub target: Vec<&'a str>,
    /// The name that an import of this path binds.
    pub name: &'a str,
    /// Whether the path is in a `use` declaration.
    pub is_import: bool,
}

/// The declarations and paths of one file.
#[derive(Clone, Default)]
pub struct ScanResult<'a> {
    pub modules: Vec<Module<'a>>,
    pub references: Vec<Reference<'a>>,
}

/// Collects the module declarations and crate-internal paths of the file that defines `module`.
pub fn scan<'a>(text: &'a str, module: &[&'a str]) -> ScanResult<'a> {
    let (lines, tokens): (Vec<usize>, Vec<&str>) = tokenize(text).into_iter().unzip();
    let mut scanned = ScanResult::default();
    let mut module = module.to_vec();
    // For each open brace, whether it opened an inline module.
    let mut braces = Vec::new();
    let mut rest = &tokens[..];
    while !rest.is_empty() {
        let line = lines[tokens.len() - rest.len()];
        rest = match rest {
            _ if rest.starts_with(&CFG_TEST) => skip_item(&rest[CFG_TEST.len()..]),
            ["mod", name, end @ (";" | "{"), tail @ ..] => {
                let path = [&module[..], &[*name]].concat();
                let inline = *end == "{";
                if inline {
                    module.push(name);
                    braces.push(true);
                }
                scanned.modules.push(Module { path, inline });
                tail
            }
            ["{", tail @ ..] => {
                braces.push(false);
                tail
            }
            ["}", tail @ ..] => {
                if braces.pop() == Some(true) {
                    module.pop();
                }
                tail
            }
            ["use", ..] | ["crate" | "super" | "self", "::", ..] => {
                let is_import = rest.starts_with(&["use"]);
                let mut paths = Vec::new();
                let tree = rest.strip_prefix(&["use"]).unwrap_or(rest);
                let tail = parse_tree(tree, Vec::new(), &mut paths);
                let references = paths.into_iter().map(|(path, name)| Reference {
                    line,
                    module: module.clone(),
                    target: resolve(&module, &path),
                    name,
                    is_import,
                });
                scanned.references.extend(references);
                tail
            }
            _ => &rest[1..],
        };
    }
    scanned
}

/// Converts `path`, as written inside `module`, to a path from the crate root. A path into another crate is treated as
/// a child of `module`, so it is never reported as a layering violation.
fn resolve<'a>(module: &[&'a str], path: &[&'a str]) -> Vec<&'a str> {
    let mut resolved = module.to_vec();
    for segment in path {
        match *segment {
            "crate" => resolved.clear(),
            "super" => resolved.truncate(resolved.len().saturating_sub(1)),
            "self" => {}
            name => resolved.push(name),
        }
    }
    resolved
}

/// Expands a path or `use` tree into its paths and the names they bind. Returns the tokens that follow the path or
/// tree.
fn parse_tree<'t, 'a>(
    mut tokens: &'t [&'a str],
    mut path: Vec<&'a str>,
    paths: &mut Vec<(Vec<&'a str>, &'a str)>,
) -> &'t [&'a str] {
    loop {
        match tokens {
            ["{", tail @ ..] => {
                tokens = tail;
                while let [first, tail @ ..] = tokens {
                    tokens = match *first {
                        "}" => return tail,
                        "," => tail,
                        _ => parse_tree(tokens, path.clone(), paths),
                    };
                }
                return tokens;
            }
            [segment, "::", tail @ ..] => {
                path.push(segment);
                tokens = tail;
            }
            [segment, "as", name, tail @ ..] => {
                path.push(segment);
                paths.push((path, name));
                return tail;
            }
            [segment, tail @ ..] => {
                if *segment != "self" {
                    path.push(segment);
                }
                let name = path.last().copied().unwrap_or_default();
                paths.push((path, name));
                return tail;
            }
            [] => return tokens,
        }
    }
}

/// Returns the tokens after the item, field or statement at the start of `tokens`.
fn skip_item<'t, 'a>(tokens: &'t [&'a str]) -> &'t [&'a str] {
    let mut depth = 0_usize;
    // Decide whether a comma outside brackets ends the code being skipped. It does for a struct field. It does not for
    // a function, type or impl, where it may separate generic parameters, because angle brackets are not tracked here.
    let mut has_generics = false;
    for (index, token) in tokens.iter().enumerate() {
        match (*token, depth) {
            ("fn" | "impl" | "struct" | "enum" | "trait" | "type", 0) => has_generics = true,
            ("{" | "(" | "[", _) => depth += 1,
            ("}" | ")" | "]", 0) => return &tokens[index..],
            ("}", 1) | (";", 0) => return &tokens[index + 1..],
            (",", 0) if !has_generics => return &tokens[index + 1..],
            ("}" | ")" | "]", _) => depth -= 1,
            _ => {}
        }
    }
    &[]
}

/// Splits Rust source into words and punctuation with their line numbers. Drops comments and string and character
/// literals.
fn tokenize(text: &str) -> Vec<(usize, &str)> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut tokens = Vec::new();
    let mut line = 1;
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let ignored = comment_length(rest).or_else(|| literal_length(rest));
        let length = ignored.unwrap_or_else(|| match first {
            ':' if rest.starts_with("::") => 2,
            _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
            _ => first.len_utf8(),
        });
        let (token, tail) = rest.split_at(length);
        if ignored.is_none() && !first.is_whitespace() {
            tokens.push((line, token));
        }
        line += token.matches('\n').count();
        rest = tail;
    }
    tokens
}

/// Returns the length of the comment at the start of `text`, if there is one.
fn comment_length(text: &str) -> Option<usize> {
    if text.starts_with("//") {
        return Some(text.find('\n').unwrap_or(text.len()));
    }
    text.strip_prefix("/*")?;
    let mut depth = 1;
    let mut end = 2;
    while depth > 0 && end < text.len() {
        (depth, end) = match text.as_bytes()[end..] {
            [b'/', b'*', ..] => (depth + 1, end + 2),
            [b'*', b'/', ..] => (depth - 1, end + 2),
            _ => (depth, end + 1),
        };
    }
    Some(end)
}

/// Returns the length of the string or character literal at the start of `text`, if there is one.
fn literal_length(text: &str) -> Option<usize> {
    if let Some(raw) = ["r", "br", "cr"]
        .iter()
        .find_map(|prefix| text.strip_prefix(prefix))
    {
        let quoted = raw.trim_start_matches('#');
        let body = quoted.strip_prefix('"')?;
        let end = format!("\"{}", &raw[..raw.len() - quoted.len()]);
        return Some(text.len() - body.len() + body.find(&end)? + end.len());
    }
    let mut chars = text.char_indices();
    let (_, quote) = chars.next().filter(|(_, c)| matches!(c, '"' | '\''))?;
    let is_lifetime = !text.starts_with("'\\") && text.chars().nth(2) != Some('\'');
    if quote == '\'' && is_lifetime {
        return None;
    }
    while let Some((index, c)) = chars.next() {
        if c == quote {
            return Some(index + 1);
        }
        if c == '\\' {
            chars.next();
        }
    }
    None
}
