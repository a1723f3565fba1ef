//! Sizes and costs between a least and a most.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    pub least: u64,
    pub most: u64,
}

impl Range {
    pub const ZERO: Range = Range::of(0);
    pub const ONE: Range = Range::of(1);
    /// Of which nothing is known.
    pub const ANY: Range = Range::up_to(u64::MAX);

    pub const fn of(size: u64) -> Range {
        Range {
            least: size,
            most: size,
        }
    }

    pub const fn up_to(most: u64) -> Range {
        Range { least: 0, most }
    }

    /// What any union begins with.
    pub const fn none() -> Range {
        Range {
            least: u64::MAX,
            most: 0,
        }
    }

    /// The union of nothing is nothing.
    pub fn or_zero(self) -> Range {
        if self == Range::none() {
            Range::ZERO
        } else {
            self
        }
    }

    pub fn union(self, other: Range) -> Range {
        Range {
            least: self.least.min(other.least),
            most: self.most.max(other.most),
        }
    }

    pub fn plus(self, other: Range) -> Range {
        Range {
            least: self.least.saturating_add(other.least),
            most: self.most.saturating_add(other.most),
        }
    }

    pub fn times(self, other: Range) -> Range {
        Range {
            least: self.least.saturating_mul(other.least),
            most: self.most.saturating_mul(other.most),
        }
    }

    /// Times a factor, rounded up.
    pub fn factor(self, each: f64) -> Range {
        // A conversion stops at the largest number.
        let times = |size: u64| (size as f64 * each).ceil() as u64;
        Range {
            least: times(self.least),
            most: times(self.most),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Range;

    #[test]
    fn what_is_too_large_stays_the_largest() {
        assert_eq!(Range::ANY.factor(2.0), Range::ANY);
        assert_eq!(Range::ANY.times(Range::of(3)).most, u64::MAX);
        assert_eq!(Range::of(3).factor(0.1), Range::ONE);
        assert_eq!(Range::none().or_zero(), Range::ZERO);
        assert_eq!(Range::none().union(Range::of(2)), Range::of(2));
    }
}
