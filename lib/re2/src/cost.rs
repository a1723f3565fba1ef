//! Estimates the cost of compiling a regular expression, in one pass over the pattern.
//!
//! The `regex` crate limits the size of the compiled program, but that limit does not bound the compilation cost. The
//! crate applies the limit only after it has built and case-folded every character class. It also applies the limit to
//! each pattern separately, not to all the patterns in an API object together.
//!
//! Costs are measured in NFA states: one unit is the cost of compiling one state.

/// Fixed part of the cost of compiling any regular expression, measured in NFA states.
const BASE: u64 = 200;
/// Number of NFA states for `.` or for a class with non-ASCII members, which are matched as UTF-8 sequences.
const WIDE_STATES: u64 = 16;
/// Number of NFA states for a Unicode class such as `\pL`.
const UNICODE_CLASS_STATES: u64 = 1_000;
/// Number of code points that can be case-folded for the cost of compiling one NFA state. In a case-insensitive
/// pattern, case folding visits every code point of a character class.
const FOLDED_PER_UNIT: u64 = 50;
const FOLD_ALL: u64 = char::MAX as u64 / FOLDED_PER_UNIT;
/// Approximate number of NFA states at which compilation reaches the program size limit.
const MAX_STATES: u64 = 50_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// The estimated number of NFA states, with counted repetitions expanded. In the worst case, matching visits every
    /// state for every byte of input.
    pub states: u64,
    /// The cost of building the pattern's character classes, in the same unit as `states`.
    pub classes: u64,
}

/// State counts for the group that is being parsed: `states` is the total number of NFA states so far, and `last` is
/// the number of states in the group's last element. If a repetition such as `{3}` follows, it multiplies `last`.
#[derive(Default)]
struct Group {
    states: u64,
    last: u64,
}

impl Group {
    fn push(&mut self, states: u64) {
        self.states = (self.states + states).min(MAX_STATES);
        self.last = states;
    }

    fn repeat(&mut self, times: u64) {
        let repeated = self.last.saturating_mul(times).min(MAX_STATES);
        self.push(repeated.saturating_sub(self.last));
        self.last = repeated.max(1);
    }
}

impl Cost {
    /// Estimates the cost of `pattern`, which need not be valid.
    pub fn of(pattern: &str) -> Cost {
        let mut classes = 0;
        let mut group = Group::default();
        let mut outer = Vec::new();
        // State count of the bracketed class that is being parsed, if any.
        let mut class: Option<u64> = None;
        let mut folds = false;
        let mut characters = pattern.chars();
        while let Some(character) = characters.next() {
            let rest = characters.as_str();
            // Compute the number of NFA states for this element of the pattern. Also compute the highest code point
            // that it matches inside a character class, which determines the cost of case folding.
            let (states, highest) = match (character, class) {
                ('\\', _) => match characters.next() {
                    Some('p' | 'P') => {
                        skip_braces(&mut characters);
                        classes += UNICODE_CLASS_STATES + if folds { FOLD_ALL } else { 0 };
                        (UNICODE_CLASS_STATES, 0)
                    }
                    Some('D' | 'S' | 'W') => (WIDE_STATES, u32::from(char::MAX)),
                    Some('x' | 'u' | 'U') => {
                        let digits = characters.as_str().trim_start_matches('{').chars();
                        let digits = digits.map_while(|digit| digit.to_digit(16));
                        let point = digits.fold(0_u32, |sum, digit| sum.saturating_mul(16) | digit);
                        skip_braces(&mut characters);
                        (4, point.min(u32::from(char::MAX)))
                    }
                    _ => (2, 0),
                },
                ('[', None) => {
                    let negated = rest.strip_prefix('^');
                    let members = negated.unwrap_or(rest);
                    // A `]` at the start of a class is a literal.
                    characters = members.strip_prefix(']').unwrap_or(members).chars();
                    class = Some(if negated.is_some() { WIDE_STATES } else { 1 });
                    continue;
                }
                ('[', Some(_)) => match super::posix_class(rest) {
                    Some(name) => {
                        characters = rest[name.len()..].chars();
                        let negated = name.starts_with(":^");
                        (WIDE_STATES, if negated { u32::from(char::MAX) } else { 0 })
                    }
                    None => (1, 0),
                },
                (']', Some(states)) => {
                    class = None;
                    group.push(states);
                    continue;
                }
                ('(', None) => {
                    let flags = rest.strip_prefix('?').unwrap_or_default().chars();
                    folds |= flags
                        .take_while(|flag| !":)<(".contains(*flag))
                        .any(|flag| flag == 'i');
                    outer.push(std::mem::take(&mut group));
                    continue;
                }
                (')', None) => {
                    let inner = std::mem::replace(&mut group, outer.pop().unwrap_or_default());
                    group.push(inner.states + 1);
                    continue;
                }
                ('{', None) => match super::repetition(rest) {
                    Some(bounds) => {
                        let times = bounds
                            .split(',')
                            .filter_map(|bound| bound.parse().ok())
                            .max();
                        group.repeat(times.unwrap_or(u64::MAX));
                        characters = rest[bounds.len() + 1..].chars();
                        continue;
                    }
                    None => (1, 0),
                },
                // The estimate counts no NFA states for `*`, `+` and `?`. A following counted repetition still applies
                // to the element before the operator.
                ('*' | '+' | '?', None) => continue,
                ('.', None) => (WIDE_STATES, 0),
                (other, _) => (other.len_utf8() as u64, u32::from(other)),
            };
            match &mut class {
                Some(members) => {
                    // Count only the members of the character class that need more than two NFA states. All ASCII
                    // members of a class share one state.
                    *members += if states > 2 { states } else { 0 };
                    classes += if folds {
                        u64::from(highest) / FOLDED_PER_UNIT
                    } else {
                        0
                    };
                }
                None => group.push(states),
            }
        }

        let unclosed: u64 = outer.iter().map(|group| group.states).sum();
        Cost {
            states: (group.states + unclosed + class.unwrap_or(0)).min(MAX_STATES),
            classes,
        }
    }

    /// Returns the cost of compiling the pattern.
    pub fn total(self) -> u64 {
        BASE + self.states + self.classes
    }
}

/// Skips the braced argument of an escape, such as `{Greek}` after `\p` or `{10FFFF}` after `\x`, if there is one.
fn skip_braces(characters: &mut std::str::Chars<'_>) {
    if characters.as_str().starts_with('{') {
        characters.find(|character| *character == '}');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repetitions_multiply_and_folded_classes_count() {
        let states = |pattern| Cost::of(pattern).states;
        assert_eq!(states("abc"), 3);
        assert_eq!(states("a{2,100}"), 100);
        assert_eq!(states("(a{10}){10}"), 110);
        assert_eq!(states("[)(]{10}"), 10);
        assert_eq!(states("a{1000}{1000}{99999999999999999999}"), MAX_STATES);
        assert_eq!(Cost::of(r"[\s\S]").classes, 0);
        for wide in [r"(?i)[\s\S]", r"(?i)[a-\x{10FFFF}]", r"(?si:[[:^alpha:]])"] {
            assert!(Cost::of(wide).classes >= FOLD_ALL, "{wide}");
        }
    }
}
