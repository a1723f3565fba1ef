//! Sets of Job completion indexes in Kubernetes' interval format, such as `1,3-5,7`.

use std::fmt;

/// A set of Job completion indexes, stored as inclusive ranges in ascending order. The ranges neither overlap nor
/// touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes(Vec<(i64, i64)>);

/// The reason that a list of indexes is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IndexesError {
    #[error("{0:?} is not a valid completion index")]
    NotAnIndex(String),
    #[error("the completion indexes are not in increasing order at {0:?}")]
    OutOfOrder(String),
    #[error("index {index} exceeds the highest completion index, {last}")]
    OutOfRange { index: i64, last: i64 },
}

impl Indexes {
    /// Parses a list of indexes, which must be in increasing order and below `limit`.
    pub fn parse(text: &str, limit: i64) -> Result<Indexes, IndexesError> {
        let mut indexes = Indexes::default();
        let mut last = -1;
        for part in text.split(',').filter(|_| !text.is_empty()) {
            let (first, end) = part.split_once('-').unwrap_or((part, part));
            let number = |text: &str| {
                text.parse::<i64>()
                    .map_err(|_| IndexesError::NotAnIndex(text.to_owned()))
            };
            let first = number(first)?;
            let end = number(end)?;
            if first <= last || end < first {
                return Err(IndexesError::OutOfOrder(part.to_owned()));
            }
            if end >= limit {
                return Err(IndexesError::OutOfRange {
                    index: end,
                    last: limit - 1,
                });
            }
            indexes.add(first, end);
            last = end;
        }
        Ok(indexes)
    }

    /// Like [`Indexes::parse`], but for controller-written values: skips invalid entries and indexes at or above
    /// `limit`.
    pub fn parse_lenient(text: &str, limit: i64) -> Indexes {
        let mut indexes = Indexes::default();
        for part in text.split(',') {
            let (first, end) = part.split_once('-').unwrap_or((part, part));
            if let (Ok(first), Ok(end)) = (first.parse::<i64>(), end.parse::<i64>())
                && first < limit
            {
                indexes.add(first, end.min(limit - 1));
            }
        }
        indexes
    }

    pub fn insert(&mut self, index: i64) {
        self.add(index, index);
    }

    fn add(&mut self, first: i64, last: i64) {
        let from = self.0.partition_point(|(_, end)| *end < first - 1);
        let to = self.0.partition_point(|(begin, _)| *begin <= last + 1);
        let touched = self.0[from..to].iter();
        let joined = touched.fold((first, last), |(first, last), (begin, end)| {
            (first.min(*begin), last.max(*end))
        });
        self.0.splice(from..to, [joined]);
    }

    pub fn extend(&mut self, others: &Indexes) {
        for (first, last) in &others.0 {
            self.add(*first, *last);
        }
    }

    pub fn contains(&self, index: i64) -> bool {
        let next = self.0.partition_point(|(_, end)| *end < index);
        self.0.get(next).is_some_and(|(begin, _)| *begin <= index)
    }

    pub fn count(&self) -> i64 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// Returns the indexes below `limit` that are not in the set, in order.
    pub fn missing(&self, limit: i64) -> impl Iterator<Item = i64> {
        let mut next = 0;
        let mut ranges = Vec::new();
        for (first, last) in &self.0 {
            ranges.push(next..(*first).min(limit));
            next = last + 1;
        }
        ranges.push(next..limit);
        ranges.into_iter().flatten()
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, (first, last)) in self.0.iter().enumerate() {
            let comma = if number == 0 { "" } else { "," };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_indexes_merge() {
        let mut set = Indexes::default();
        for index in [7, 1, 4, 3, 5, 1, 8] {
            set.insert(index);
        }
        assert_eq!(set.to_string(), "1,3-5,7,8");
        assert_eq!(set.count(), 6);
        assert_eq!(Indexes::parse("1,3-5,7,8", 9), Ok(set.clone()));
        assert_eq!(set.missing(11).collect::<Vec<_>>(), [0, 2, 6, 9, 10]);
        assert_eq!(set.missing(4).collect::<Vec<_>>(), [0, 2]);
        assert!(set.contains(4) && !set.contains(6) && !set.contains(9));
        assert_eq!(Indexes::parse_lenient("1,3-5,7,8", 5).to_string(), "1,3,4");
        set.extend(&Indexes::parse("2,6", 9).unwrap());
        assert_eq!(set.to_string(), "1-8");
    }

    #[test]
    fn invalid_set_reports_the_cause() {
        for (text, expected) in [
            ("a", "\"a\" is not a valid completion index"),
            (
                "3,1",
                "the completion indexes are not in increasing order at \"1\"",
            ),
            (
                "5-3",
                "the completion indexes are not in increasing order at \"5-3\"",
            ),
            ("1-9", "index 9 exceeds the highest completion index, 4"),
        ] {
            assert_eq!(Indexes::parse(text, 5).unwrap_err().to_string(), expected);
        }
        assert_eq!(Indexes::parse("", 5), Ok(Indexes::default()));
    }
}
