//! Union and subtraction of integer ranges. nftables requires the intervals of a set to be disjoint.

/// An inclusive range: first and last value.
pub(super) type Range = (u128, u128);

/// Returns the sorted union of the ranges, merging those that overlap or are adjacent.
pub(super) fn union(mut ranges: Vec<Range>) -> Vec<Range> {
    ranges.sort_unstable();
    let mut all: Vec<Range> = Vec::new();
    for (first, last) in ranges {
        match all.last_mut() {
            Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
            _ => all.push((first, last)),
        }
    }
    all
}

/// Returns the parts of `range` that are not in any of `others`.
pub(super) fn without(range: Range, others: Vec<Range>) -> Vec<Range> {
    let (mut next, last) = range;
    let mut remaining = Vec::new();
    for (first, end) in union(others) {
        if first > next && next <= last {
            remaining.push((next, last.min(first - 1)));
        }
        match end.checked_add(1) {
            Some(after) => next = next.max(after),
            None => return remaining,
        }
    }
    if next <= last {
        remaining.push((next, last));
    }
    remaining
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns every range whose first and last values are taken from a few numbers near 0 and near `u128::MAX`.
    fn boundary_ranges() -> Vec<Range> {
        let near = [0, 1, 2, 3, u128::MAX - 2, u128::MAX - 1, u128::MAX];
        let pairs = near.iter().flat_map(|a| near.iter().map(|b| (*a, *b)));
        pairs.filter(|(first, last)| first <= last).collect()
    }

    fn has(ranges: &[Range], number: u128) -> bool {
        ranges
            .iter()
            .any(|(first, last)| (*first..=*last).contains(&number))
    }

    #[test]
    fn union_and_subtraction_match_set_semantics() {
        let probes = [0, 1, 2, 3, 4, 9, u128::MAX - 3, u128::MAX - 1, u128::MAX];
        for a in boundary_ranges() {
            for b in boundary_ranges() {
                for c in boundary_ranges() {
                    let all = union(vec![a, b, c]);
                    let difference = without(a, vec![b, c]);
                    for found in [&all, &difference] {
                        let is_disjoint = found.windows(2).all(|pair| pair[0].1 + 1 < pair[1].0);
                        assert!(is_disjoint, "{a:?} {b:?} {c:?}: {found:?}");
                    }
                    for number in probes {
                        let [in_a, in_b, in_c] = [a, b, c].map(|one| has(&[one], number));
                        assert_eq!(has(&all, number), in_a || in_b || in_c);
                        assert_eq!(has(&difference, number), in_a && !in_b && !in_c);
                    }
                }
            }
        }
    }
}
