//! A prefix index that narrows down which RBAC policies can match a request.
//!
//! Most policies match only if some request attribute, such as the path, a principal or a JWT claim, starts with one of
//! a few prefixes. A policy with several such conditions is indexed by only one of them: the condition whose prefixes
//! appear in the fewest other policies. The index only rules policies out. Every remaining candidate is still evaluated
//! in full.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::matcher::{HeaderMatch, StringMatch, StringMatcher};
use super::metadata_matcher::ValueMatch;
use super::rbac::{AccessMatch, AccessPolicy};

/// With at most this many policies, evaluating every policy is faster than an index lookup.
const MAX_UNINDEXED_POLICIES: usize = 4;
/// The segment that precedes the namespace in a SPIFFE ID.
pub(crate) const NAMESPACE: &str = "ns/";

/// A string attribute of a request by which policies are indexed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Attribute {
    Path,
    Header(Arc<str>),
    Principal,
    /// The part of a principal name that follows `ns/`, starting with the namespace.
    Namespace,
    Metadata(Arc<str>, Vec<Arc<str>>),
}

/// A key of the RBAC policy index: a request attribute, and a lowercase prefix with which the attribute's value must
/// start.
type IndexKey = (Attribute, String);

#[derive(Clone, Debug, PartialEq)]
struct Entry {
    prefix: String,
    /// The index of the parent entry. Of all entries whose `prefix` is a proper prefix of this entry's `prefix`, the
    /// parent has the longest `prefix`.
    parent: Option<usize>,
    policies: Vec<usize>,
}

/// An index from prefixes of request attributes, such as the path, to the positions of the RBAC policies that require
/// those prefixes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Index {
    /// The entries for each attribute, sorted by prefix.
    entries: BTreeMap<Attribute, Vec<Entry>>,
    unindexed: Vec<usize>,
}

impl Index {
    pub(crate) fn of(policies: &[AccessPolicy]) -> Index {
        let mut index = Index::default();
        if policies.len() <= MAX_UNINDEXED_POLICIES {
            index.unindexed.extend(0..policies.len());
            return index;
        }

        let mut uses = KeyCounts::default();
        for policy in policies {
            uses.count(&policy.permissions);
            uses.count(&policy.principals);
        }

        let mut by_key = BTreeMap::<IndexKey, Vec<usize>>::new();
        for (number, policy) in policies.iter().enumerate() {
            let sides = [&policy.permissions, &policy.principals].into_iter();
            let Some(keys) = uses.rarest(sides.filter_map(|side| uses.keys_for_any(side))) else {
                index.unindexed.push(number);
                continue;
            };
            for key in keys {
                by_key.entry(key).or_default().push(number);
            }
        }

        for ((attribute, prefix), policies) in by_key {
            let entries = index.entries.entry(attribute).or_default();
            let parent = matching_prefixes(entries, &prefix).next();
            entries.push(Entry {
                prefix,
                parent,
                policies,
            });
        }
        index
    }

    /// Returns the position of the first RBAC policy for which `is_match` returns true. Policies that the index rules
    /// out for this request are skipped. `for_each_value` passes each of the request's values of an attribute to its
    /// callback.
    pub(crate) fn first_match(
        &self,
        for_each_value: impl Fn(&Attribute, &mut dyn FnMut(&str)),
        is_match: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let mut first = None;
        let mut evaluate = |policies: &[usize]| {
            let end = first.unwrap_or(usize::MAX);
            let mut earlier = policies
                .iter()
                .copied()
                .take_while(|position| *position < end);
            first = earlier.find(|position| is_match(*position)).or(first);
        };
        for (attribute, entries) in &self.entries {
            for_each_value(attribute, &mut |text| {
                let mut text = Cow::Borrowed(text);
                if text.bytes().any(|byte| byte.is_ascii_uppercase()) {
                    text.to_mut().make_ascii_lowercase();
                }
                for at in matching_prefixes(entries, &text) {
                    evaluate(&entries[at].policies);
                }
            });
        }
        evaluate(&self.unindexed);
        first
    }
}

/// Returns the indexes of the entries whose `prefix` is a prefix of `text`, longest first.
///
/// The search starts at the last entry that sorts at or before `text`. Every matching prefix is also a prefix of that
/// entry, so following the `parent` links from there finds all matches.
fn matching_prefixes(entries: &[Entry], text: &str) -> impl Iterator<Item = usize> {
    let before = entries.partition_point(|entry| entry.prefix.as_str() <= text);
    std::iter::successors(before.checked_sub(1), move |at| entries[*at].parent)
        .filter(move |at| text.starts_with(&entries[*at].prefix))
}

/// Counts how often the RBAC policies use each index key, which is a request attribute with a value prefix. The counts
/// identify the rarest condition of each policy.
#[derive(Default)]
struct KeyCounts(BTreeMap<IndexKey, usize>);

impl KeyCounts {
    fn count(&mut self, all: &[AccessMatch]) {
        for condition in all {
            if let AccessMatch::All(inner) | AccessMatch::OneOf(inner) = condition {
                self.count(inner);
            }
            for key in index_keys(condition).unwrap_or_default() {
                *self.0.entry(key).or_default() += 1;
            }
        }
    }

    /// Returns the keys under which the RBAC `condition` can be indexed. Each key is a request attribute with a value
    /// prefix. Any request that satisfies the condition matches at least one key. Returns `None` if the condition
    /// cannot be indexed.
    fn keys_for(&self, condition: &AccessMatch) -> Option<Vec<IndexKey>> {
        match condition {
            AccessMatch::All(all) => {
                self.rarest(all.iter().filter_map(|inner| self.keys_for(inner)))
            }
            AccessMatch::OneOf(conditions) => self.keys_for_any(conditions),
            single => index_keys(single),
        }
    }

    fn keys_for_any(&self, conditions: &[AccessMatch]) -> Option<Vec<IndexKey>> {
        let each: Option<Vec<_>> = conditions
            .iter()
            .map(|condition| self.keys_for(condition))
            .collect();
        Some(each?.concat())
    }

    fn rarest(&self, choices: impl Iterator<Item = Vec<IndexKey>>) -> Option<Vec<IndexKey>> {
        choices.min_by_key(|keys| keys.iter().filter_map(|key| self.0.get(key)).sum::<usize>())
    }
}

/// Returns the attribute prefixes under which a single (leaf) RBAC condition can be indexed, or `None` if the condition
/// cannot be indexed.
fn index_keys(condition: &AccessMatch) -> Option<Vec<IndexKey>> {
    let (attribute, texts) = match condition {
        AccessMatch::Path(matcher) => (Attribute::Path, vec![matcher_prefix(matcher)?]),
        AccessMatch::PathTemplate(template) => {
            (Attribute::Path, vec![literal_prefix(template.source())?])
        }
        AccessMatch::Header(header) if !header.invert && !header.treat_missing_as_empty => {
            let HeaderMatch::String(matcher) = &header.matcher else {
                return None;
            };
            (
                Attribute::Header(header.name.clone()),
                vec![matcher_prefix(matcher)?],
            )
        }
        AccessMatch::Authenticated(Some(matcher)) => match &matcher.pattern {
            StringMatch::Regex(regex) => {
                let rest = regex
                    .source()
                    .strip_prefix(".*/")?
                    .strip_prefix(NAMESPACE)?;
                (Attribute::Namespace, vec![literal_prefix(rest)?])
            }
            _ => (Attribute::Principal, vec![matcher_prefix(matcher)?]),
        },
        AccessMatch::Metadata(matcher) if !matcher.invert => (
            Attribute::Metadata(matcher.filter.clone(), matcher.path.clone()),
            value_prefixes(&matcher.value)?,
        ),
        _ => return None,
    };
    Some(
        texts
            .iter()
            .map(|text| (attribute.clone(), text.to_ascii_lowercase()))
            .collect(),
    )
}

fn matcher_prefix(matcher: &StringMatcher) -> Option<&str> {
    match &matcher.pattern {
        StringMatch::Exact(text) | StringMatch::Prefix(text) => Some(text),
        _ => None,
    }
}

/// Returns the literal prefix that all matches of a regular expression or path template share.
fn literal_prefix(expression: &str) -> Option<&str> {
    let rest = expression.trim_start_matches(|character: char| {
        character.is_ascii_alphanumeric() || "/-_".contains(character)
    });
    let is_certain = !rest.starts_with(['?', '*', '{', '+']) && !rest.contains('|');
    is_certain.then(|| &expression[..expression.len() - rest.len()])
}

fn value_prefixes(condition: &ValueMatch) -> Option<Vec<&str>> {
    match condition {
        ValueMatch::String(matcher) => Some(vec![matcher_prefix(matcher)?]),
        ValueMatch::Element(element) => value_prefixes(element),
        ValueMatch::OneOf(conditions) => Some(
            conditions
                .iter()
                .map(value_prefixes)
                .collect::<Option<Vec<_>>>()?
                .concat(),
        ),
        _ => None,
    }
}
