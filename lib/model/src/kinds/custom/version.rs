//! Kubernetes' version priority order.

use std::cmp::Reverse;

/// Returns a sort key for Kubernetes version priority: GA versions before beta before alpha, the newest first within
/// each group, and all other names last. For example: `v10`, `v2`, `v1`, `v11beta2`, `v10beta3`, `v3alpha1`, `foo1`.
pub(crate) fn priority(version: &str) -> (Reverse<(u8, u32, u32)>, String) {
    let (rank, major, minor) = parse(version).unwrap_or_default();
    let name = if rank == 0 {
        version.to_owned()
    } else {
        String::new()
    };
    (Reverse((rank, major, minor)), name)
}

fn parse(version: &str) -> Option<(u8, u32, u32)> {
    let rest = version.strip_prefix('v')?;
    let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
    let (major, rest) = rest.split_at(digits);
    let major = major.parse().ok()?;
    if rest.is_empty() {
        return Some((3, major, 0));
    }
    let (rank, minor) = match rest.strip_prefix("beta") {
        Some(minor) => (2, minor),
        None => (1, rest.strip_prefix("alpha")?),
    };
    Some((rank, major, minor.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::priority;

    #[test]
    fn stable_and_new_versions_come_first() {
        let sorted = [
            "v10",
            "v2",
            "v1",
            "v11beta2",
            "v10beta3",
            "v3beta1",
            "v12alpha1",
            "v11alpha2",
            "foo1",
            "foo10",
        ];
        let mut versions = sorted;
        versions.reverse();
        versions.sort_by_key(|version| priority(version));
        assert_eq!(versions, sorted);
    }
}
