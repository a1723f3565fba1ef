//! Adapts the Service table to nft versions before 1.0.6, such as Ubuntu 22.04's 1.0.2.
//!
//! The map keys keep their binary format, so incremental updates are the same for all versions.
//! `docs/getting-started/requirements.md` lists the differences in behaviour.

use std::fmt::Write;
use std::sync::OnceLock;

/// The oldest version of nft that is known to load the regular script correctly.
const MIN_REGULAR_VERSION: [u32; 3] = [1, 0, 6];

/// Returns true if the host's nft needs the adapted script.
pub(super) fn is_required() -> bool {
    static IS_REQUIRED: OnceLock<bool> = OnceLock::new();
    if let Some(is_required) = IS_REQUIRED.get() {
        return *is_required;
    }
    // A failure is not cached. If it persists, applying the script reports it.
    crate::command::run("nft", &["--version"], "")
        .is_ok_and(|output| *IS_REQUIRED.get_or_init(|| is_legacy_version(&output)))
}

/// `output` is that of `nft --version`, for example `nftables v1.0.2 (Lester Gooch)`.
fn is_legacy_version(output: &str) -> bool {
    let Some(version) = output.strip_prefix("nftables v") else {
        return false;
    };
    let numbers = version.split(['.', ' ']);
    numbers
        .map_while(|number| number.parse::<u32>().ok())
        .lt(MIN_REGULAR_VERSION)
}

/// Moves the random endpoint index out of the map keys, because nft 1.0.2 rejects `numgen` in a concatenation.
///
/// The packet's priority holds the index instead, until the `postrouting` hook. Unlike the packet mark and the conntrack
/// mark, it does not select routes. NAT chains see only the first packet of a connection.
pub(super) fn pass_index_in_priority(script: &str) -> String {
    let mut adapted = String::with_capacity(script.len());
    for line in script.lines() {
        if let Some((before, rest)) = line.split_once(" . numgen random mod ")
            && let Some((count, after)) = rest.split_once(' ')
        {
            // This is a separate rule, because nft 1.0.2 cannot parse `jhash` after it in the same rule.
            if !before.trim_start().starts_with("typeof ") {
                let _ = writeln!(adapted, "\t\tmeta priority set numgen random mod {count}");
            }
            let _ = writeln!(adapted, "{before} . meta priority {after}");
        } else {
            let _ = writeln!(adapted, "{line}");
        }

        if line.contains("type nat hook postrouting") {
            adapted.push_str("\t\tct status dnat meta priority set none\n");
        }
    }
    adapted
}

/// Gives the session affinity map a default timeout, because nft 1.0.2 silently omits the timeout from a rule that updates
/// a map.
///
/// A restored entry gets its remaining time as its own timeout, because the kernel rejects a remaining time that exceeds
/// the default. If an entry then has two timeouts, nft uses the last.
pub(super) fn set_affinity_timeout(script: &str, timeout_s: u32) -> String {
    let flags = "flags dynamic,timeout";
    script
        .replace(flags, &format!("{flags}\n\t\ttimeout {timeout_s}s"))
        .replace(" expires ", " timeout ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_before_1_0_6_are_legacy() {
        assert!(is_legacy_version("nftables v1.0.2 (Lester Gooch)"));
        assert!(is_legacy_version("nftables v1.0.5"));
        assert!(!is_legacy_version("nftables v1.0.6 (Lester Gooch #5)"));
        assert!(!is_legacy_version("nftables v1.0.6.1"));
        assert!(!is_legacy_version("nftables v1.1.0"));
        assert!(!is_legacy_version("unknown"));
    }

    #[test]
    fn priority_holds_the_index_until_postrouting() {
        let script = "\t\ttypeof th dport . numgen random mod 65536 : ip daddr
\t\tdnat ip to th dport . numgen random mod 3 map @endpoints
\t\ttype nat hook postrouting priority 100; policy accept;
";
        let expected = "\t\ttypeof th dport . meta priority : ip daddr
\t\tmeta priority set numgen random mod 3
\t\tdnat ip to th dport . meta priority map @endpoints
\t\ttype nat hook postrouting priority 100; policy accept;
\t\tct status dnat meta priority set none
";
        assert_eq!(pass_index_in_priority(script), expected);
    }

    #[test]
    fn restored_affinity_entries_keep_their_remaining_time() {
        assert_eq!(
            set_affinity_timeout("flags dynamic,timeout\n{ 7 expires 50s : 1 }", 10),
            "flags dynamic,timeout\n\t\ttimeout 10s\n{ 7 timeout 50s : 1 }"
        );
    }
}
