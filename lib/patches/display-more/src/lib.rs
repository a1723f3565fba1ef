//! Minimal replacement for `display-more`: the `Display` adapters for options, results, slices and sets that openraft
//! uses.
//!
//! The original crate also formats timestamps, for which it pulls in the whole time zone database. The adapters in this
//! crate produce the same output as the original ones. Timestamps are not supported, and neither are custom braces,
//! separators or ellipses.

#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};

/// Default maximum number of list elements to display. Longer lists show their first elements and their last element.
const DEFAULT_LIMIT: usize = 5;

/// A `Display` adapter for an `Option`. It prints the contained value, or the text `None`.
pub struct DisplayOption<'a, T>(&'a Option<T>);

impl<T: Display> Display for DisplayOption<'_, T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(value) => value.fmt(f),
            None => f.write_str("None"),
        }
    }
}

pub trait DisplayOptionExt<'a, T: Display> {
    fn display(&'a self) -> DisplayOption<'a, T>;
}

impl<'a, T: Display> DisplayOptionExt<'a, T> for Option<T> {
    fn display(&'a self) -> DisplayOption<'a, T> {
        DisplayOption(self)
    }
}

/// Displays `Ok(value)` or `Err(error)`.
pub struct DisplayResult<'a, T, E>(&'a Result<T, E>);

impl<T: Display, E: Display> Display for DisplayResult<'_, T, E> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.0 {
            Ok(value) => write!(f, "Ok({value})"),
            Err(error) => write!(f, "Err({error})"),
        }
    }
}

pub trait DisplayResultExt<'a, T: Display, E: Display> {
    fn display(&'a self) -> DisplayResult<'a, T, E>;
}

impl<'a, T: Display, E: Display> DisplayResultExt<'a, T, E> for Result<T, E> {
    fn display(&'a self) -> DisplayResult<'a, T, E> {
        DisplayResult(self)
    }
}

/// Displays a list as `[first,second,..,last]`, with at most `limit` elements.
pub struct DisplayList<'a, C: ?Sized> {
    list: &'a C,
    limit: usize,
}

impl<'a, T, C> Display for DisplayList<'a, C>
where
    T: Display + 'a,
    C: ?Sized,
    &'a C: IntoIterator<Item = &'a T>,
{
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let count = self.list.into_iter().count();
        f.write_str("[")?;
        for (index, element) in self.list.into_iter().enumerate() {
            let last = index + 1 == count;
            if count <= self.limit || index + 1 < self.limit || last && self.limit > 0 {
                let separator = if index == 0 { "" } else { "," };
                write!(f, "{separator}{element}")?;
            } else if index + 1 == self.limit.max(1) {
                f.write_str(if index == 0 { ".." } else { ",.." })?;
            }
        }
        f.write_str("]")
    }
}

pub trait DisplaySliceExt<'a, T: Display> {
    fn display(&'a self) -> DisplayList<'a, [T]> {
        self.display_n(DEFAULT_LIMIT)
    }

    fn display_n(&'a self, limit: usize) -> DisplayList<'a, [T]>;
}

impl<'a, T: Display> DisplaySliceExt<'a, T> for [T] {
    fn display_n(&'a self, limit: usize) -> DisplayList<'a, [T]> {
        DisplayList { list: self, limit }
    }
}

pub trait DisplayBTreeSetExt<'a, T: Display> {
    fn display(&'a self) -> DisplayList<'a, BTreeSet<T>> {
        self.display_n(DEFAULT_LIMIT)
    }

    fn display_n(&'a self, limit: usize) -> DisplayList<'a, BTreeSet<T>>;
}

impl<'a, T: Display> DisplayBTreeSetExt<'a, T> for BTreeSet<T> {
    fn display_n(&'a self, limit: usize) -> DisplayList<'a, BTreeSet<T>> {
        DisplayList { list: self, limit }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displays_options_and_results() {
        assert_eq!(DisplayOptionExt::display(&Some(1)).to_string(), "1");
        assert_eq!(DisplayOptionExt::display(&None::<u8>).to_string(), "None");
        let outcome: [Result<u8, &str>; 2] = [Ok(1), Err("no")];
        assert_eq!(outcome[0].display().to_string(), "Ok(1)");
        assert_eq!(outcome[1].display().to_string(), "Err(no)");
    }

    #[test]
    fn long_lists_are_elided_before_last_element() {
        let numbers = [1, 2, 3, 4, 5, 6, 7];
        for (count, limit, text) in [
            (0, 5, "[]"),
            (5, 5, "[1,2,3,4,5]"),
            (6, 5, "[1,2,3,4,..,6]"),
            (7, 10, "[1,2,3,4,5,6,7]"),
            (7, 2, "[1,..,7]"),
            (7, 1, "[..,7]"),
            (7, 0, "[..]"),
        ] {
            assert_eq!(numbers[..count].display_n(limit).to_string(), text);
        }
        let set: BTreeSet<u8> = numbers.into();
        assert_eq!(set.display().to_string(), "[1,2,3,4,..,7]");
    }
}
