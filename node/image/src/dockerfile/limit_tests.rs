//! Tests of the limits on Dockerfiles and `.dockerignore` files.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use super::error::ExpansionError;
use super::pattern::{self, IgnoreRules, MAX_IGNORE_RULES, MAX_PATTERN_BYTES};
use super::words::{self, MAX_EXPANDED_BYTES};

/// Runs `work` and fails the test if it uses 5 seconds of CPU time or more. A linear-time algorithm needs less than
/// that for the test inputs.
fn with_cpu_budget<T>(work: impl FnOnce() -> T) -> T {
    let now = || {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    };
    let start = now();
    let result = work();
    assert!(
        now() - start < Duration::from_secs(5),
        "took {:?}",
        now() - start
    );
    result
}

fn expand(word: &str, value: &str) -> Result<String, ExpansionError> {
    with_cpu_budget(|| words::expand(word, '\\', &|_| Some(value.to_owned())))
}

#[test]
fn variables_expand_up_to_the_limit() {
    let half = "a".repeat(MAX_EXPANDED_BYTES / 2);
    assert_eq!(
        expand("$a${a}", &half).map(|text| text.len()),
        Ok(MAX_EXPANDED_BYTES)
    );
    for word in ["$a$a", "${a//a/$a}", "${a:+$a}"] {
        let error = expand(word, &format!("{half}a"))
            .expect_err(word)
            .to_string();
        assert!(error.contains("limit of 131072 bytes"), "{error}");
    }
    assert!(expand("${a//a/bbbb}", &half).is_err());
    let heredoc = words::expand_text("$a $a $a", '\\', &|_| Some(half.clone()));
    assert!(heredoc.is_err());
}

#[test]
fn stripping_a_pattern_takes_linear_time() {
    let value = "a".repeat(MAX_EXPANDED_BYTES);
    for word in ["${a#*b*}", "${a##*b*}", "${a%*b*}", "${a%%*b*}"] {
        assert_eq!(expand(word, &value).as_ref(), Ok(&value));
    }
    for (word, rest) in [
        ("${a#*.}", "b.c"),
        ("${a##*.}", "c"),
        ("${a%.*}", "a.b"),
        ("${a%%.*}", "a"),
    ] {
        assert_eq!(expand(word, "a.b.c").as_deref(), Ok(rest));
    }
}

#[test]
fn patterns_and_ignore_rules_are_limited() {
    assert!(with_cpu_budget(|| pattern::name(&"[".repeat(MAX_PATTERN_BYTES))).is_ok());
    let error = pattern::name(&"[".repeat(MAX_PATTERN_BYTES + 1))
        .expect_err("too long")
        .to_string();
    assert!(error.contains("limit of 4096 bytes"), "{error}");
    let rules = |count| with_cpu_budget(|| IgnoreRules::parse("a\n".repeat(count).as_bytes()));
    assert!(rules(MAX_IGNORE_RULES).is_ok());
    let error = rules(1_000_000).expect_err("too many rules");
    assert_eq!(error.line, MAX_IGNORE_RULES + 1);
}

#[test]
fn the_largest_dockerfile_parses_in_linear_time() {
    const MAX_BYTES: usize = 4 * 1024 * 1024;
    let mut text = format!(
        "FROM scratch\nRUN {}",
        "argument \\\n".repeat(MAX_BYTES / 12)
    );
    text.push_str(&"x".repeat(MAX_BYTES - text.len()));
    assert!(with_cpu_budget(|| super::parse(text.as_bytes())).is_ok());
    text.push('x');
    let error = super::parse(text.as_bytes()).expect_err("too large");
    assert!(
        error.cause.to_string().contains("at most 4194304"),
        "{error:?}"
    );
}
