//! Chi-squared tests of whether samples come from the same distribution.

use std::collections::BTreeMap;

/// The quantile of the standard normal distribution for a significance level of 0.0001. Each chi-squared comparison
/// therefore fails by chance once in 10,000 times. A test run has a few dozen such comparisons, so about one run in
/// several hundred fails by chance.
const NORMAL_QUANTILE: f64 = 3.719;

/// Returns the chi-squared critical value at p = 0.0001 for the given degrees of freedom, using the Wilson-Hilferty
/// approximation (Proceedings of the National Academy of Sciences 17, 1931).
pub fn chi_squared_limit(degrees_of_freedom: usize) -> f64 {
    #[expect(clippy::cast_precision_loss, reason = "there are only a few classes")]
    let degrees_of_freedom = degrees_of_freedom.max(1) as f64;
    let spread = 2.0 / (9.0 * degrees_of_freedom);
    degrees_of_freedom * (1.0 - spread + NORMAL_QUANTILE * spread.sqrt()).powi(3)
}

/// Returns Pearson's chi-squared statistic for the hypothesis that two samples have the same distribution, and the
/// number of degrees of freedom.
pub fn two_samples(one: &BTreeMap<String, u64>, other: &BTreeMap<String, u64>) -> (f64, usize) {
    #[expect(clippy::cast_precision_loss, reason = "counts of a few thousand")]
    let number = |count: u64| count as f64;
    let total = |sample: &BTreeMap<String, u64>| number(sample.values().sum::<u64>());
    let all_one = total(one);
    let all_other = total(other);
    let mut classes: Vec<&String> = one.keys().chain(other.keys()).collect();
    classes.sort();
    classes.dedup();
    let mut statistic = 0.0;
    for class in &classes {
        let count =
            |sample: &BTreeMap<String, u64>| number(sample.get(*class).copied().unwrap_or(0));
        let a = count(one);
        let b = count(other);
        let share = (a + b) / (all_one + all_other);
        for (observed, expected) in [(a, share * all_one), (b, share * all_other)] {
            if expected > 0.0 {
                statistic += (observed - expected).powi(2) / expected;
            }
        }
    }
    (statistic, classes.len().saturating_sub(1))
}

/// Returns Pearson's statistic for one sample against expected proportions that sum to 1, and its degrees of freedom.
pub fn one_sample(sample: &BTreeMap<String, u64>, shares: &[(&str, f64)]) -> (f64, usize) {
    #[expect(clippy::cast_precision_loss, reason = "counts of a few thousand")]
    let all = sample.values().sum::<u64>() as f64;
    let mut statistic = 0.0;
    for (class, share) in shares {
        #[expect(clippy::cast_precision_loss, reason = "counts of a few thousand")]
        let observed = sample.get(*class).copied().unwrap_or(0) as f64;
        let expected = share * all;
        if expected > 0.0 {
            statistic += (observed - expected).powi(2) / expected;
        } else if observed > 0.0 {
            statistic = f64::INFINITY;
        }
    }
    let is_expected = |class: &String| shares.iter().any(|(name, _)| name == class);
    if !sample.keys().all(is_expected) {
        statistic = f64::INFINITY;
    }
    (statistic, shares.len().saturating_sub(1))
}
