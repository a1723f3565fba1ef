//! The JSONPath subset that printer columns use, in kubectl's dialect.

use std::cell::Cell;

use serde_json::Value;

/// Maximum number of intermediate results while a path is evaluated. The limit is needed because repeated `..` steps
/// match the same values many times.
const MAX_RESULTS: usize = 10_000;

/// Maximum length of a path in bytes. The limit bounds the nesting depth of filters, and therefore the recursion depth
/// of parsing and evaluation.
const MAX_BYTES: usize = 2048;

/// Maximum number of values that one evaluation may visit. Nested filters with `..` would otherwise take exponential
/// time.
const MAX_VISITS: usize = 200_000;

/// Counts the values that an evaluation visits.
#[derive(Default)]
struct Visits(Cell<usize>);

impl Visits {
    /// Counts `count` more JSON values as visited by the JSONPath evaluation. Returns `None` once the total exceeds
    /// [`MAX_VISITS`], which aborts the evaluation and leaves the printer column's cell empty.
    fn add(&self, count: usize) -> Option<()> {
        self.0.set(self.0.get() + count);
        (self.0.get() <= MAX_VISITS).then_some(())
    }
}

#[derive(Debug)]
pub(super) struct Path(Vec<Step>);

#[derive(Debug)]
enum Step {
    Field(String),
    /// The wildcard `*`: every field or item.
    All,
    /// Recursive descent (`..`): the value and its descendants.
    Descendants,
    /// An index or a slice. Negative numbers count from the end.
    Items {
        from: Option<i64>,
        to: Option<i64>,
        step: usize,
        /// True for a single index such as `[1]`, and false for a slice such as `[1:3]`. A single index that is out of
        /// range makes the evaluation fail.
        is_index: bool,
    },
    /// A filter on list items, such as `[?(@.type=="Ready")]`.
    Filter(Operand, Option<(Operator, Operand)>),
}

#[derive(Debug)]
enum Operand {
    Path(Path),
    Value(Value),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Path {
    pub fn parse(path: &str) -> Result<Path, String> {
        if path.len() > MAX_BYTES {
            return Err(format!(
                "the JSONPath exceeds the limit of {MAX_BYTES} bytes"
            ));
        }

        let mut steps = Vec::new();
        let mut rest = path;
        while !rest.is_empty() {
            let parse_error =
                || format!("{path:?} is not a valid JSONPath: failed to parse {rest:?}");
            if let Some(after) = rest.strip_prefix("..") {
                steps.push(Step::Descendants);
                // Recursive descent is written as `..name`, so the field name follows directly, without a third dot.
                let (field, after) = field(after);
                if !field.is_empty() {
                    steps.push(field_step(field));
                }
                rest = after;
            } else if let Some(after) = rest.strip_prefix('.') {
                let (field, after) = field(after);
                if field.is_empty() && !after.is_empty() && !after.starts_with('[') {
                    return Err(parse_error());
                }
                if !field.is_empty() {
                    steps.push(field_step(field));
                }
                rest = after;
            } else if let Some(after) = rest.strip_prefix("[?(") {
                let end = find_filter_end(after).ok_or_else(parse_error)?;
                steps.push(condition(&after[..end]).ok_or_else(parse_error)?);
                rest = &after[end + ")]".len()..];
            } else {
                let inner = rest.strip_prefix('[').and_then(|rest| rest.split_once(']'));
                let (inner, after) = inner.ok_or_else(parse_error)?;
                let quoted = inner
                    .strip_prefix('\'')
                    .and_then(|rest| rest.strip_suffix('\''));
                match quoted {
                    // Treat `['name']` as `.name`.
                    Some(name) => steps.extend(Path::parse(&format!(".{name}"))?.0),
                    None => steps.push(items(inner).ok_or_else(parse_error)?),
                }
                rest = after;
            }
        }
        Ok(Path(steps))
    }

    /// Returns the first value in `object` that this JSONPath matches. Returns `None` if nothing matches or the
    /// evaluation fails, for example because an index is out of range.
    pub fn find<'a>(&self, object: &'a Value) -> Option<&'a Value> {
        self.all(object, &Visits::default())?.first().copied()
    }

    fn all<'a>(&self, object: &'a Value, visits: &Visits) -> Option<Vec<&'a Value>> {
        let mut found = vec![object];
        for step in &self.0 {
            let mut next = Vec::new();
            for value in found {
                let before = next.len();
                step.apply(value, &mut next, visits)?;
                visits.add(1 + next.len() - before)?;
                if next.len() >= MAX_RESULTS {
                    break;
                }
            }
            found = next;
        }
        Some(found)
    }
}

/// Splits a leading field name, with backslash escapes, from the rest of the text.
fn field(text: &str) -> (String, &str) {
    let mut name = String::new();
    let mut chars = text.char_indices();
    while let Some((position, character)) = chars.next() {
        match character {
            '\\' => name.extend(chars.next().map(|(_, escaped)| escaped)),
            '.' | ',' | '[' | ']' | '$' | '@' | '{' | '}' => return (name, &text[position..]),
            character if character.is_whitespace() => return (name, &text[position..]),
            character => name.push(character),
        }
    }
    (name, "")
}

fn field_step(field: String) -> Step {
    match field.as_str() {
        "*" => Step::All,
        _ => Step::Field(field),
    }
}

/// Returns the position of the `)]` that closes the filter at the start of the text.
fn find_filter_end(text: &str) -> Option<usize> {
    let mut quote = None;
    for (position, character) in text.char_indices() {
        match character {
            '"' | '\'' if quote.is_none() => quote = Some(character),
            character if quote == Some(character) => quote = None,
            ')' if quote.is_none() && text[position..].starts_with(")]") => return Some(position),
            _ => {}
        }
    }
    None
}

/// Parses an index, a slice or a wildcard: `1`, `-1`, `1:3`, `:2`, `*`.
fn items(text: &str) -> Option<Step> {
    if text == "*" {
        return Some(Step::All);
    }
    let mut numbers = Vec::new();
    for number in text.split(':') {
        numbers.push(match number {
            "" => None,
            number => Some(number.parse::<i64>().ok()?),
        });
    }

    let step = match numbers.get(2) {
        Some(Some(step)) => usize::try_from(*step).ok().filter(|step| *step > 0)?,
        _ => 1,
    };
    match numbers.as_slice() {
        [Some(index)] => Some(Step::Items {
            from: Some(*index),
            to: None,
            step,
            is_index: true,
        }),
        [from, to] | [from, to, _] => Some(Step::Items {
            from: *from,
            to: *to,
            step,
            is_index: false,
        }),
        _ => None,
    }
}

fn condition(text: &str) -> Option<Step> {
    let Some(position) = text.find(['!', '<', '>', '=']) else {
        return Some(Step::Filter(operand(text)?, None));
    };
    let (left, rest) = text.split_at(position);
    let signs = rest.len() - rest.trim_start_matches(['!', '<', '>', '=']).len();
    let (operator, right) = rest.split_at(signs);
    let operator = match operator {
        "==" => Operator::Equal,
        "!=" => Operator::NotEqual,
        "<" => Operator::Less,
        "<=" => Operator::LessOrEqual,
        ">" => Operator::Greater,
        ">=" => Operator::GreaterOrEqual,
        _ => return None,
    };
    Some(Step::Filter(
        operand(left)?,
        Some((operator, operand(right)?)),
    ))
}

fn operand(text: &str) -> Option<Operand> {
    let text = text.trim();
    if let Some(path) = text.strip_prefix('@') {
        return Path::parse(path).ok().map(Operand::Path);
    }
    let quoted = ['"', '\'']
        .into_iter()
        .find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote));
    let value = match quoted {
        Some(text) => Value::from(text),
        None => serde_json::from_str(text).ok()?,
    };
    Some(Operand::Value(value))
}

impl Step {
    /// Evaluates one JSONPath step, such as a field name or an index, on `value`, and appends the results to `found`.
    /// Returns `None` if the step fails, for example because an index is out of range.
    fn apply<'a>(
        &self,
        value: &'a Value,
        found: &mut Vec<&'a Value>,
        visits: &Visits,
    ) -> Option<()> {
        match (self, value) {
            (Step::Field(name), value) => found.extend(value.get(name)),
            (Step::All, Value::Object(map)) => found.extend(map.values()),
            (Step::All, Value::Array(list)) => found.extend(list),
            (Step::All, _) => {}
            (Step::Descendants, value) => collect_descendants(value, found, visits)?,
            (Step::Items { .. } | Step::Filter(..), Value::Null) => {}
            (
                Step::Items {
                    from,
                    to,
                    step,
                    is_index,
                },
                Value::Array(list),
            ) => {
                let position = |number: i64| match usize::try_from(number) {
                    Ok(position) => Some(position),
                    Err(_) => {
                        let back = usize::try_from(number.unsigned_abs()).ok()?;
                        list.len().checked_sub(back)
                    }
                };
                let first = from.map_or(Some(0), position)?;
                if *is_index {
                    found.push(list.get(first)?);
                    return Some(());
                }
                let end = to.map_or(Some(list.len()), position)?.min(list.len());
                found.extend(list.get(first..end)?.iter().step_by(*step));
            }
            (Step::Filter(left, test), Value::Array(list)) => {
                for item in list {
                    if filter_matches(item, left, test.as_ref(), visits)? {
                        found.push(item);
                    }
                }
            }
            _ => return None,
        }
        Some(())
    }
}

fn collect_descendants<'a>(
    value: &'a Value,
    found: &mut Vec<&'a Value>,
    visits: &Visits,
) -> Option<()> {
    let inner: Vec<&Value> = match value {
        Value::Object(map) => map.values().collect(),
        Value::Array(list) => list.iter().collect(),
        _ => return Some(()),
    };
    visits.add(inner.len())?;
    if inner.is_empty() || found.len() >= MAX_RESULTS {
        return Some(());
    }
    found.push(value);
    inner
        .into_iter()
        .try_for_each(|value| collect_descendants(value, found, visits))
}

fn filter_matches<'a>(
    item: &'a Value,
    left: &'a Operand,
    test: Option<&'a (Operator, Operand)>,
    visits: &Visits,
) -> Option<bool> {
    visits.add(1)?;
    let evaluate = |operand: &'a Operand| match operand {
        Operand::Path(path) => path.all(item, visits),
        Operand::Value(value) => Some(vec![value]),
    };
    let left = evaluate(left)?;
    let Some((operator, right)) = test else {
        return Some(!left.is_empty());
    };
    let right = evaluate(right)?;
    match (left.as_slice(), right.as_slice()) {
        ([], _) | (_, []) => Some(false),
        ([left], [right]) => compare(left, *operator, right),
        // A side of the filter's comparison matched more than one value. Such a comparison is undefined, so the
        // evaluation fails.
        _ => None,
    }
}

/// Applies a comparison operator. Returns `None` if the types are not comparable.
fn compare(left: &Value, operator: Operator, right: &Value) -> Option<bool> {
    let order = match (left, right) {
        (Value::String(left), Value::String(right)) => left.cmp(right),
        (Value::Number(left), Value::Number(right)) => {
            left.as_f64()?.partial_cmp(&right.as_f64()?)?
        }
        (Value::Bool(left), Value::Bool(right)) => left.cmp(right),
        _ => return None,
    };
    Some(match operator {
        Operator::Equal => order.is_eq(),
        Operator::NotEqual => order.is_ne(),
        Operator::Less => order.is_lt(),
        Operator::LessOrEqual => order.is_le(),
        Operator::Greater => order.is_gt(),
        Operator::GreaterOrEqual => order.is_ge(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn length_and_evaluation_are_limited() {
        assert!(Path::parse(&".a".repeat(MAX_BYTES / 2)).is_ok());
        let error = Path::parse(&".a".repeat(MAX_BYTES / 2 + 1)).expect_err("too long");
        assert!(error.contains("limit of 2048 bytes"), "{error}");
        let list = |count| json!([vec![1; count]]);
        let find =
            |path: &str, object: &Value| Path::parse(path).expect(path).find(object).cloned();
        assert_eq!(find("[0][*]", &list(MAX_VISITS - 3)), Some(json!(1)));
        assert_eq!(find("[0][*]", &list(MAX_VISITS)), None);
        // Each `..` in the path traverses the whole list again, so the evaluation must stop at the limit on visited
        // values.
        let visits = Visits::default();
        let path = Path::parse(&"..".repeat(MAX_BYTES / 2)).expect("a valid path");
        assert_eq!(path.all(&list(100_000), &visits), None);
        assert!(visits.0.get() <= 2 * MAX_VISITS);
    }

    #[test]
    fn paths_select_expected_values() {
        let object = json!({"metadata": {"annotations": {"example.com/a": "x"}}, "status": {"list": [1, 2, 3],
            "conditions": [{"type": "Synced", "status": "False"}, {"type": "Ready", "status": "True", "since": 5}]}});
        for (path, found) in [
            (".status.list[1]", json!(2)),
            (".status.list[-1]", json!(3)),
            (".status.list[1:3]", json!(2)),
            (".status.list[*]", json!(1)),
            (".status.conditions[*].type", json!("Synced")),
            (
                ".status.conditions[?(@.type==\"Ready\")].status",
                json!("True"),
            ),
            (
                ".status.conditions[?(@.type == 'Ready')].status",
                json!("True"),
            ),
            (".status.conditions[?(@.since > 3)].type", json!("Ready")),
            (".status.conditions[?(@.since)].type", json!("Ready")),
            ("..since", json!(5)),
            (".metadata.annotations.example\\.com/a", json!("x")),
            (".metadata.annotations['example\\.com/a']", json!("x")),
        ] {
            let found_there = Path::parse(path).expect(path);
            assert_eq!(found_there.find(&object), Some(&found), "{path}");
        }

        for unmatched in [".a.b", ".status.list[9]", ".status[?(@.a==1)]"] {
            assert_eq!(Path::parse(unmatched).unwrap().find(&object), None);
        }
        for invalid in ["spec", ".a[", ".a[x]", ".a[?(@.b===1)]", ".a b"] {
            assert!(Path::parse(invalid).is_err(), "{invalid}");
        }
        assert_eq!(Path::parse(".").unwrap().find(&object), Some(&object));
    }

    #[test]
    fn repeated_recursive_descent_terminates() {
        let mut deep = json!([1, 2, 3, 4]);
        for _ in 0..6 {
            deep = json!([deep, deep, deep, deep]);
        }
        let path = Path::parse(&"..".repeat(20)).unwrap();
        assert_eq!(path.find(&deep), None);
    }
}
