//! The syntax of CoreDNS's Corefile: lines of words, each with an optional block in braces.

/// A real Corefile has three levels: servers, plugins and options.
const MAX_DEPTH: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Directive<'a> {
    pub words: Vec<&'a str>,
    pub block: Vec<Directive<'a>>,
}

/// Returns `None` if the braces do not match.
pub(super) fn parse(text: &str) -> Option<Vec<Directive<'_>>> {
    let lines = text.trim_start_matches('\u{feff}').lines();
    let mut tokens = lines.flat_map(|line| {
        let words = line
            .split('#')
            .next()
            .unwrap_or_default()
            .split_whitespace();
        words.map(|word| word.trim_matches('"')).chain(["\n"])
    });
    parse_block(&mut tokens, 0)
}

fn parse_block<'a>(
    tokens: &mut dyn Iterator<Item = &'a str>,
    depth: usize,
) -> Option<Vec<Directive<'a>>> {
    let mut directives = Vec::new();
    let mut current = Directive::default();
    loop {
        let token = tokens.next();
        match token {
            Some("{") if depth == MAX_DEPTH => return None,
            Some("{") => current.block = parse_block(tokens, depth + 1)?,
            Some("\n" | "}") | None => {}
            Some(word) => {
                current.words.push(word);
                continue;
            }
        }

        if !current.words.is_empty() || !current.block.is_empty() {
            directives.push(std::mem::take(&mut current));
        }
        match token {
            Some("}") => return (depth > 0).then_some(directives),
            None => return (depth == 0).then_some(directives),
            Some(_) => {}
        }
    }
}
