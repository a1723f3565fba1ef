//! Tests that the resilience simulation is deterministic, and detects each of its planted bugs in every scenario that
//! the bug affects.

use crate::command::{run, simulator};

/// Number of outlier detection scenarios: one for each of the seven ejection reasons, and one for all of them together.
const OUTLIER_SCENARIOS: usize = 8;
/// Number of circuit breaker scenarios: seven for HTTP at each of the two routing priorities, and two for TCP.
const BREAKER_SCENARIOS: usize = 16;

/// Runs one seed with a planted bug. Asserts that exactly `scenarios` scenarios fail, all with `violation`.
fn assert_detected(bug: &str, violation: &str, scenarios: usize) {
    let mut command = simulator(&format!("resilience --seed 0 --planted {bug}"));
    let text = run(&mut command, 1).stdout;
    assert_eq!(text.matches("VIOLATES").count(), scenarios, "{bug}: {text}");
    assert_eq!(text.matches(violation).count(), scenarios, "{bug}: {text}");
}

#[test]
fn seed_without_a_planted_bug_passes_and_is_deterministic() {
    run(&mut simulator("resilience --seed 0 --twice"), 0);
}

#[test]
fn wrong_ejections_are_detected_for_every_reason() {
    assert_detected("never-ejects", "was not ejected", OUTLIER_SCENARIOS);
    assert_detected("ejects-healthy-host", "without cause", OUTLIER_SCENARIOS);
}

#[test]
fn untimely_returns_are_detected_for_every_reason() {
    assert_detected("returns-early", "returned early", OUTLIER_SCENARIOS);
    assert_detected("returns-late", "is overdue", OUTLIER_SCENARIOS);
}

#[test]
fn wrong_rejections_are_detected_for_every_breaker() {
    assert_detected("never-rejects", "at its limit", BREAKER_SCENARIOS);
    assert_detected("rejects-above-limit", "at its limit", BREAKER_SCENARIOS);
    assert_detected("rejects-below-limit", "below its limit", BREAKER_SCENARIOS);
}
