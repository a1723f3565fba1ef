//! CEL string functions, including regular expression matching.

use std::borrow::Cow;

use regex::Regex;
use trireme_re2 as pattern;

use super::no_such_overload;
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::value::{EvalResult, Value};

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, meter: &Meter) -> EvalResult<'a> {
    let texts: Vec<&str> = values
        .iter()
        .map_while(|value| match value {
            Value::String(text) => Some(&**text),
            _ => None,
        })
        .collect();
    let numbers: Vec<i64> = values[texts.len()..]
        .iter()
        .map_while(|value| match value {
            Value::Int(number) => Some(*number),
            _ => None,
        })
        .collect();
    if call.name == "join"
        && let Some(Value::List(list)) = values.first()
    {
        let separator = match values.get(1) {
            Some(Value::String(separator)) => &**separator,
            _ => "",
        };
        return join(&list.all()?, separator, meter);
    }

    if texts.len() + numbers.len() != values.len() {
        return no_such_overload(call, &values);
    }
    let is_read_only = matches!(
        call.name.as_str(),
        "startsWith" | "endsWith" | "contains" | "matches" | "indexOf" | "lastIndexOf"
    );
    if !is_read_only {
        meter.allocate(texts.first().map_or(0, |text| text.len()))?;
    }

    match (call.name.as_str(), texts.as_slice(), numbers.as_slice()) {
        ("startsWith", [text, part], []) => Ok(Value::Bool(text.starts_with(part))),
        ("endsWith", [text, part], []) => Ok(Value::Bool(text.ends_with(part))),
        ("contains", [text, part], []) => Ok(Value::Bool(text.contains(part))),
        ("matches", [text, part], []) => {
            Ok(Value::Bool(regex(call, part, text, meter)?.is_match(text)))
        }
        ("find", [text, part], []) => {
            let found = regex(call, part, text, meter)?
                .find(text)
                .map(|found| found.as_str());
            Ok(Value::text(found.unwrap_or_default()))
        }
        ("findAll", [text, part], limit) => {
            let limit = limit.first().and_then(|limit| usize::try_from(*limit).ok());
            let regex = regex(call, part, text, meter)?;
            let found = regex.find_iter(text).take(limit.unwrap_or(usize::MAX));
            Ok(Value::list(
                found.map(|matched| Value::text(matched.as_str())).collect(),
            ))
        }
        ("charAt", [text], [index]) => {
            let chars: Vec<char> = text.chars().collect();
            let at = checked_index(*index, chars.len())?;
            let ch = chars.get(at).map(char::to_string);
            Ok(Value::text(ch.unwrap_or_default()))
        }
        ("indexOf", [text, part], from) => index(text, part, from.first().copied()),
        ("lastIndexOf", [text, part], from) => last_index(text, part, from.first().copied()),
        ("lowerAscii", [text], []) => Ok(Value::text(text.to_ascii_lowercase())),
        ("upperAscii", [text], []) => Ok(Value::text(text.to_ascii_uppercase())),
        ("trim", [text], []) => Ok(Value::text(text.trim())),
        ("replace", [text, old, new], limit) => {
            replace(text, old, new, limit.first().copied(), meter)
        }
        ("split", [text, separator], limit) => {
            split(text, separator, limit.first().copied(), meter)
        }
        ("substring", [text], [start, end @ ..]) => {
            let length = text.chars().count();
            let end = end.first().copied().unwrap_or(length as i64);
            if *start > end {
                let message = format!("invalid substring range. start: {start}, end: {end}");
                return Err(EvalError::Error(message));
            }
            let start = checked_index(*start, length)?;
            let end = checked_index(end, length)?;
            let part: String = text.chars().skip(start).take(end - start).collect();
            Ok(Value::text(part))
        }
        ("strings.quote", [text], []) => Ok(Value::text(quoted(text))),
        ("jsonpatch.escapeKey", [key], []) => {
            Ok(Value::text(key.replace('~', "~0").replace('/', "~1")))
        }
        _ => no_such_overload(call, &values),
    }
}

/// Converts the estimated cost of compiling a regular expression into work steps, which count toward the work limit of
/// a CEL evaluation.
const STEPS_PER_COMPILE_UNIT: u64 = 4;
/// Number of NFA state visits in a regular expression search that count as one step toward the evaluation's work limit.
/// A search is charged as if it visited every state for every byte, which real searches rarely do. A literal pattern
/// comes from the rule's author and is more trusted than a pattern from the input data, so it gets more visits per
/// step.
const VISITS_PER_STEP: u64 = 64;
const CONSTANT_PATTERN_VISITS_PER_STEP: u64 = 1024;

/// Returns the compiled regular expression for a call such as `matches`. A literal pattern was already compiled with
/// the CEL program. Charges `meter` for compiling the pattern and for searching `text`, because the Kubernetes cost
/// model counts only a pattern's length, not its complexity.
fn regex<'c>(
    call: &'c Call,
    source: &str,
    text: &str,
    meter: &Meter,
) -> Result<Cow<'c, Regex>, EvalError> {
    let visits = |cost: pattern::Cost| cost.states * text.len() as u64;
    if let Some((compiled, cost)) = &call.pattern {
        meter.work(visits(*cost) / CONSTANT_PATTERN_VISITS_PER_STEP)?;
        return Ok(Cow::Borrowed(compiled));
    }
    let cost = pattern::Cost::of(source);
    meter.work(cost.total() * STEPS_PER_COMPILE_UNIT)?;
    meter.work(visits(cost) / VISITS_PER_STEP)?;
    pattern::compile(source)
        .map(Cow::Owned)
        .map_err(|error| EvalError::Error(error.to_string()))
}

/// Converts an index to `usize`, or returns an error if it is negative or greater than `length`.
fn checked_index(index: i64, length: usize) -> Result<usize, EvalError> {
    usize::try_from(index)
        .ok()
        .filter(|index| *index <= length)
        .ok_or_else(|| EvalError::Error(format!("index out of range: {index}")))
}

/// Converts a byte offset to a character index.
fn char_index(text: &str, at: usize) -> i64 {
    text[..at].chars().count() as i64
}

/// Converts a character index to a byte offset. Returns `None` if the string is too short.
fn byte_offset(text: &str, characters: usize) -> Option<usize> {
    text.char_indices().nth(characters).map(|(at, _)| at)
}

fn index<'a>(text: &str, part: &str, from: Option<i64>) -> EvalResult<'a> {
    let from = from.unwrap_or(0);
    if part.is_empty() {
        return Ok(Value::Int(from));
    }
    let start = checked_index(from, usize::MAX)?;
    let found = byte_offset(text, start).and_then(|start| {
        let found = text[start..].find(part)?;
        Some(char_index(text, start + found))
    });
    Ok(Value::Int(found.unwrap_or(-1)))
}

/// Returns the index of the last occurrence of `part` that starts at or before the character index `from`.
fn last_index<'a>(text: &str, part: &str, from: Option<i64>) -> EvalResult<'a> {
    if part.is_empty() {
        let end = text.chars().count() as i64;
        return Ok(Value::Int(from.unwrap_or(end)));
    }
    let mut end = match from {
        None => text.len(),
        Some(from) => match byte_offset(text, checked_index(from, usize::MAX)?) {
            // Extend the searched range by the length of `part`, so that it includes a match that starts at `from`.
            Some(start) => (start + part.len()).min(text.len()),
            None => return Ok(Value::Int(-1)),
        },
    };
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    let found = text[..end].rfind(part);
    Ok(Value::Int(found.map_or(-1, |at| char_index(text, at))))
}

fn replace<'a>(
    text: &str,
    old: &str,
    new: &str,
    limit: Option<i64>,
    meter: &Meter,
) -> EvalResult<'a> {
    let limit = match limit {
        Some(limit) if limit >= 0 => usize::try_from(limit).unwrap_or(usize::MAX),
        _ => usize::MAX,
    };
    let count = text.matches(old).take(limit).count();
    meter.allocate(count.saturating_mul(new.len()))?;
    Ok(Value::text(text.replacen(old, new, limit)))
}

fn split<'a>(text: &str, separator: &str, limit: Option<i64>, meter: &Meter) -> EvalResult<'a> {
    let limit = match limit {
        Some(0) => return Ok(Value::list(Vec::new())),
        Some(limit) if limit > 0 => usize::try_from(limit).unwrap_or(usize::MAX),
        _ => usize::MAX,
    };
    if !separator.is_empty() {
        meter.allocate_items(text.matches(separator).take(limit).count())?;
        let parts = text.splitn(limit, separator).map(Value::text);
        return Ok(Value::list(parts.collect()));
    }
    // An empty separator splits the string into characters. If the number of parts reaches the limit, the last part
    // contains the rest of the string.
    let mut parts = Vec::new();
    let mut rest = text;
    while let Some(ch) = rest.chars().next() {
        let length = if parts.len() + 1 == limit {
            rest.len()
        } else {
            ch.len_utf8()
        };
        let (part, after) = rest.split_at(length);
        meter.allocate_items(1)?;
        parts.push(Value::text(part));
        rest = after;
    }
    Ok(Value::list(parts))
}

fn join<'a>(items: &[Value<'a>], separator: &str, meter: &Meter) -> EvalResult<'a> {
    let mut joined = String::new();
    for (index, item) in items.iter().enumerate() {
        let Value::String(text) = item else {
            let found = item.type_name();
            return Err(EvalError::Error(format!("join: invalid input: {found}")));
        };
        meter.allocate(separator.len() + text.len())?;
        if index > 0 {
            joined.push_str(separator);
        }
        joined.push_str(text);
    }
    Ok(Value::text(joined))
}

fn quoted(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');
    for ch in text.chars() {
        match ch {
            '\u{7}' => quoted.push_str("\\a"),
            '\u{8}' => quoted.push_str("\\b"),
            '\u{c}' => quoted.push_str("\\f"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            '\u{b}' => quoted.push_str("\\v"),
            '\\' => quoted.push_str("\\\\"),
            '"' => quoted.push_str("\\\""),
            _ => quoted.push(ch),
        }
    }
    quoted.push('"');
    quoted
}
