//! Ranges of sizes and costs, with saturating arithmetic.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    pub min: u64,
    pub max: u64,
}

impl Range {
    pub const ZERO: Range = Range::of(0);
    pub const ONE: Range = Range::of(1);
    /// The range for a value whose size is unknown: from 0 to `u64::MAX`.
    pub const ANY: Range = Range::up_to(u64::MAX);

    pub const fn of(size: u64) -> Range {
        Range {
            min: size,
            max: size,
        }
    }

    pub const fn up_to(max: u64) -> Range {
        Range { min: 0, max }
    }

    /// Returns the empty range, which is the identity element of `union`.
    pub const fn none() -> Range {
        Range {
            min: u64::MAX,
            max: 0,
        }
    }

    /// Returns `Range::ZERO` for the empty range, and any other range unchanged.
    pub fn or_zero(self) -> Range {
        if self == Range::none() {
            Range::ZERO
        } else {
            self
        }
    }

    pub fn union(self, other: Range) -> Range {
        Range {
            min: self.min.min(other.min),
            max: self.max.max(other.max),
        }
    }

    pub fn plus(self, other: Range) -> Range {
        Range {
            min: self.min.saturating_add(other.min),
            max: self.max.saturating_add(other.max),
        }
    }

    pub fn times(self, other: Range) -> Range {
        Range {
            min: self.min.saturating_mul(other.min),
            max: self.max.saturating_mul(other.max),
        }
    }

    /// Multiplies both bounds of the range by `each`, rounding up.
    pub fn factor(self, each: f64) -> Range {
        // The product cannot overflow, because a cast from `f64` to `u64` saturates at `u64::MAX`.
        let times = |size: u64| (size as f64 * each).ceil() as u64;
        Range {
            min: times(self.min),
            max: times(self.max),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Range;

    #[test]
    fn arithmetic_saturates() {
        assert_eq!(Range::ANY.factor(2.0), Range::ANY);
        assert_eq!(Range::ANY.times(Range::of(3)).max, u64::MAX);
        assert_eq!(Range::of(3).factor(0.1), Range::ONE);
        assert_eq!(Range::none().or_zero(), Range::ZERO);
        assert_eq!(Range::none().union(Range::of(2)), Range::of(2));
    }
}
