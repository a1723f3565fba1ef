//! Which of many policies can be for somebody at all.
//!
//! Most policies hold only where some text (the path, a name, a claim) has one of a few beginnings. Each is filed under
//! those that it shares with the fewest others. The index only leaves out: what it names is still judged in full.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use super::Asking;
use crate::config::{AccessMatch, AccessPolicy, HeaderMatch, StringMatch, StringMatcher};
use crate::metadata::ValueMatch;

/// So many policies are judged sooner than looked up.
const FEW_POLICIES: usize = 4;
/// What stands before the namespace in an identity.
const NAMESPACE: &str = "ns/";

/// A text of whoever asks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Path,
    Header(Arc<str>),
    Name,
    /// A name from its namespace on.
    Namespace,
    Metadata(Arc<str>, Vec<Arc<str>>),
}

/// A subject, and how it begins in lower case.
type Clue = (Subject, String);

#[derive(Clone, Debug, PartialEq)]
struct Entry {
    beginning: String,
    /// The longest other entry that this one begins with.
    within: Option<usize>,
    policies: Vec<usize>,
}

/// Policies by their numbers.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Index {
    /// Entries are sorted.
    filed: BTreeMap<Subject, Vec<Entry>>,
    others: Vec<usize>,
}

impl Index {
    pub(crate) fn of(policies: &[AccessPolicy]) -> Index {
        let mut index = Index::default();
        if policies.len() <= FEW_POLICIES {
            index.others.extend(0..policies.len());
            return index;
        }
        let mut uses = Uses::default();
        for policy in policies {
            uses.count(&policy.permissions);
            uses.count(&policy.principals);
        }
        let mut filed = BTreeMap::<Clue, Vec<usize>>::new();
        for (number, policy) in policies.iter().enumerate() {
            let sides = [&policy.permissions, &policy.principals].into_iter();
            let Some(clues) = uses.rarest(sides.filter_map(|side| uses.of_any(side))) else {
                index.others.push(number);
                continue;
            };
            for clue in clues {
                filed.entry(clue).or_default().push(number);
            }
        }
        for ((subject, beginning), policies) in filed {
            let entries = index.filed.entry(subject).or_default();
            let within = beginnings(entries, &beginning).next();
            entries.push(Entry {
                beginning,
                within,
                policies,
            });
        }
        index
    }

    /// The lowest number of which `holds` is true.
    pub(super) fn first(
        &self,
        asking: &Asking<'_>,
        holds: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let mut first = None;
        let mut judge = |policies: &[usize]| {
            let end = first.unwrap_or(usize::MAX);
            let mut earlier = policies.iter().copied().take_while(|it| *it < end);
            first = earlier.find(|it| holds(*it)).or(first);
        };
        for (subject, entries) in &self.filed {
            subject.texts(asking, &mut |text| {
                let mut text = Cow::Borrowed(text);
                if text.bytes().any(|letter| letter.is_ascii_uppercase()) {
                    text.to_mut().make_ascii_lowercase();
                }
                for at in beginnings(entries, &text) {
                    judge(&entries[at].policies);
                }
            });
        }
        judge(&self.others);
        first
    }
}

/// The entries that a text begins with, the longest first. The last entry before the text begins with all of them.
fn beginnings(entries: &[Entry], text: &str) -> impl Iterator<Item = usize> {
    let before = entries.partition_point(|entry| entry.beginning.as_str() <= text);
    std::iter::successors(before.checked_sub(1), move |at| entries[*at].within)
        .filter(move |at| text.starts_with(&entries[*at].beginning))
}

impl Subject {
    fn texts(&self, asking: &Asking<'_>, each: &mut dyn FnMut(&str)) {
        match (self, asking.head) {
            (Subject::Path | Subject::Header(_), None) => {}
            (Subject::Path, Some(head)) => each(head.path.path()),
            (Subject::Header(name), Some(head)) => match head.pseudo(name) {
                Some(value) => each(value),
                None => {
                    for value in head.headers.get_all(&**name) {
                        each(&String::from_utf8_lossy(value.as_bytes()));
                    }
                }
            },
            (Subject::Name, _) => asking.names().for_each(each),
            (Subject::Namespace, _) => {
                for name in asking.names() {
                    for (at, _) in name.match_indices(NAMESPACE) {
                        each(&name[at + NAMESPACE.len()..]);
                    }
                }
            }
            (Subject::Metadata(filter, path), _) => {
                if let Some(value) = asking.metadata.get(filter, path) {
                    texts_in(value, each);
                }
            }
        }
    }
}

fn texts_in(value: &Value, each: &mut dyn FnMut(&str)) {
    match value {
        Value::String(text) => each(text),
        Value::Array(list) => list.iter().for_each(|value| texts_in(value, each)),
        _ => {}
    }
}

/// How often policies name each clue.
#[derive(Default)]
struct Uses(BTreeMap<Clue, usize>);

impl Uses {
    fn count(&mut self, all: &[AccessMatch]) {
        for wanted in all {
            if let AccessMatch::All(inner) | AccessMatch::OneOf(inner) = wanted {
                self.count(inner);
            }
            for clue in clues(wanted).unwrap_or_default() {
                *self.0.entry(clue).or_default() += 1;
            }
        }
    }

    /// Clues of which one is true wherever `wanted` holds; none if there are no such.
    fn of(&self, wanted: &AccessMatch) -> Option<Vec<Clue>> {
        match wanted {
            AccessMatch::All(all) => self.rarest(all.iter().filter_map(|it| self.of(it))),
            AccessMatch::OneOf(some) => self.of_any(some),
            single => clues(single),
        }
    }

    fn of_any(&self, some: &[AccessMatch]) -> Option<Vec<Clue>> {
        let each: Option<Vec<_>> = some.iter().map(|it| self.of(it)).collect();
        Some(each?.concat())
    }

    fn rarest(&self, choices: impl Iterator<Item = Vec<Clue>>) -> Option<Vec<Clue>> {
        choices.min_by_key(|clues| {
            clues
                .iter()
                .filter_map(|clue| self.0.get(clue))
                .sum::<usize>()
        })
    }
}

/// Of a single condition.
fn clues(wanted: &AccessMatch) -> Option<Vec<Clue>> {
    let (subject, texts) = match wanted {
        AccessMatch::Path(matcher) => (Subject::Path, vec![beginning(matcher)?]),
        AccessMatch::PathTemplate(template) => (Subject::Path, vec![literal(template.source())?]),
        AccessMatch::Header(header) if !header.invert && !header.treat_missing_as_empty => {
            let HeaderMatch::String(matcher) = &header.matcher else {
                return None;
            };
            (
                Subject::Header(header.name.clone()),
                vec![beginning(matcher)?],
            )
        }
        AccessMatch::Authenticated(Some(matcher)) => match &matcher.pattern {
            StringMatch::Regex(regex) => {
                let rest = regex
                    .source()
                    .strip_prefix(".*/")?
                    .strip_prefix(NAMESPACE)?;
                (Subject::Namespace, vec![literal(rest)?])
            }
            _ => (Subject::Name, vec![beginning(matcher)?]),
        },
        AccessMatch::Metadata(matcher) if !matcher.invert => (
            Subject::Metadata(matcher.filter.clone(), matcher.path.clone()),
            of_value(&matcher.value)?,
        ),
        _ => return None,
    };
    Some(
        texts
            .iter()
            .map(|text| (subject.clone(), text.to_ascii_lowercase()))
            .collect(),
    )
}

fn beginning(matcher: &StringMatcher) -> Option<&str> {
    match &matcher.pattern {
        StringMatch::Exact(text) | StringMatch::Prefix(text) => Some(text),
        _ => None,
    }
}

/// What all begins with that an expression matches.
fn literal(expression: &str) -> Option<&str> {
    let rest =
        expression.trim_start_matches(|it: char| it.is_ascii_alphanumeric() || "/-_".contains(it));
    let sure = !rest.starts_with(['?', '*', '{', '+']) && !rest.contains('|');
    sure.then(|| &expression[..expression.len() - rest.len()])
}

fn of_value(wanted: &ValueMatch) -> Option<Vec<&str>> {
    match wanted {
        ValueMatch::String(matcher) => Some(vec![beginning(matcher)?]),
        ValueMatch::Element(element) => of_value(element),
        ValueMatch::OneOf(some) => Some(
            some.iter()
                .map(of_value)
                .collect::<Option<Vec<_>>>()?
                .concat(),
        ),
        _ => None,
    }
}
