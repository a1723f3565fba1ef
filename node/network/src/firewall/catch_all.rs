//! Recognizes the catch-all rule with which a host firewall blocks what it has not accepted.
//!
//! Such a rule names no address, port or particular interface. A rule that does is the administrator's decision about that
//! traffic, and must also apply to pods.

use std::collections::BTreeSet;

/// The action of a catch-all rule on a new connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Block,
    /// Continues in the named chain.
    Jump(String),
}

/// Returns true if the chain `start`, or a chain that it jumps to, has a catch-all rule that blocks. `verdicts_of` returns
/// the verdicts of a chain's catch-all rules.
pub(super) fn blocks(start: &str, mut verdicts_of: impl FnMut(&str) -> Vec<Verdict>) -> bool {
    let mut visited = BTreeSet::new();
    let mut pending = vec![start.to_owned()];
    while let Some(chain) = pending.pop() {
        if !visited.insert(chain.clone()) {
            continue;
        }
        for verdict in verdicts_of(&chain) {
            match verdict {
                Verdict::Block => return true,
                Verdict::Jump(target) => pending.push(target),
            }
        }
    }
    false
}

/// Returns the verdict of a rule that `nft list` has printed, if it is a catch-all rule.
pub(super) fn nftables_verdict(rule: &str) -> Option<Verdict> {
    let words = split_words(rule);
    let mut rest = words.as_slice();
    loop {
        rest = match rest {
            ["drop" | "reject", ..]
            | ["xt", "target", "\"REJECT\"" | "REJECT", ..]
            | ["#", "xt_REJECT", ..] => return Some(Verdict::Block),
            ["jump" | "goto", chain, ..] => return Some(Verdict::Jump((*chain).to_owned())),

            ["counter", "packets", _, "bytes", _, rest @ ..] => rest,
            ["counter", "name", _, rest @ ..] => rest,
            ["log", rest @ ..] => skip_log_options(rest),
            ["ct", "state", "!=", states, rest @ ..] if !names_new(states) => rest,
            ["ct", "state", states, rest @ ..] if names_new(states) => rest,
            ["meta", "nfproto" | "l4proto", protocols, rest @ ..]
            | ["ip", "protocol", protocols, rest @ ..]
                if names_common_protocol(protocols) =>
            {
                rest
            }
            ["iif" | "oif" | "iifname" | "oifname", "!=", _, rest @ ..] => rest,
            _ => return None,
        };
    }
}

/// Returns the verdict of a rule that `iptables -S` has printed, if it is a catch-all rule of `chain`.
pub(super) fn iptables_verdict(chain: &str, rule: &str) -> Option<Verdict> {
    let words = split_words(rule);
    let mut rest = words.strip_prefix(&["-A", chain])?;
    loop {
        rest = match rest {
            ["-j", "DROP" | "REJECT", ..] => return Some(Verdict::Block),
            // A target such as ACCEPT counts as a chain without rules.
            ["-j" | "-g", target, ..] => return Some(Verdict::Jump((*target).to_owned())),

            ["-m", "comment", "--comment", _, rest @ ..] => rest,
            ["-m", "conntrack" | "state" | "tcp" | "udp", rest @ ..] => rest,
            ["!", "--ctstate" | "--state", states, rest @ ..] if !names_new(states) => rest,
            ["--ctstate" | "--state", states, rest @ ..] if names_new(states) => rest,
            ["-p", protocol, rest @ ..] if names_common_protocol(protocol) => rest,
            ["!", "-i" | "-o", _, rest @ ..] => rest,
            _ => return None,
        };
    }
}

fn skip_log_options<'a>(mut words: &'a [&'a str]) -> &'a [&'a str] {
    const OPTIONS: [&str; 6] = [
        "prefix",
        "level",
        "flags",
        "group",
        "snaplen",
        "queue-threshold",
    ];
    loop {
        words = match words {
            ["flags", "ip" | "tcp", _, rest @ ..] => rest,
            [option, _, rest @ ..] if OPTIONS.contains(option) => rest,
            _ => return words,
        };
    }
}

/// Returns the items of a list such as `invalid,new` or `{ tcp, udp }`.
fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split([',', ' ', '{', '}'])
}

fn names_new(states: &str) -> bool {
    items(states).any(|state| state.eq_ignore_ascii_case("new"))
}

fn names_common_protocol(protocols: &str) -> bool {
    items(protocols).any(|protocol| ["tcp", "udp", "ipv4", "ipv6"].contains(&protocol))
}

/// Splits a rule at the spaces that are outside of quotes and braces.
fn split_words(rule: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let mut is_in_set = false;
    let is_separator = |character: char| {
        match character {
            '"' => is_quoted = !is_quoted,
            '{' | '}' if !is_quoted => is_in_set = character == '{',
            _ => {}
        }
        character.is_whitespace() && !is_quoted && !is_in_set
    };
    let words = rule.split(is_separator);
    words.filter(|word| !word.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nftables_rules_that_name_no_traffic_block_by_default() {
        for rule in [
            "\t\tdrop # handle 4",
            "counter packets 7 bytes 420 reject with icmp host-prohibited",
            "counter packets 0 bytes 0 xt target \"REJECT\"",
            "ct state new drop",
            "ct state { invalid, new } counter name \"blocked\" drop",
            "ct state != established,related drop",
            "log prefix \"not accept ed: \" level info flags ip options flags skuid drop",
            "meta l4proto tcp reject with tcp reset",
            "iifname != { \"lo\", \"docker0\" } drop",
        ] {
            assert_eq!(nftables_verdict(rule), Some(Verdict::Block), "{rule}");
        }
    }

    #[test]
    fn nftables_rules_about_particular_traffic_are_respected() {
        for rule in [
            "ct state invalid drop",
            "ct state != new drop",
            "ip daddr 192.0.2.1 counter packets 0 bytes 0 drop",
            "ct state new tcp dport 25 jump rejected",
            "meta l4proto icmp drop",
            "iifname \"eth1\" drop",
            "limit rate over 10/second burst 5 packets drop",
            "log prefix \"would drop \"",
        ] {
            assert_eq!(nftables_verdict(rule), None, "{rule}");
        }
    }

    #[test]
    fn jumps_are_followed_in_iptables_rules() {
        let rules = [
            "-A INPUT -m conntrack --ctstate INVALID -j DROP",
            "-A INPUT -p tcp -m tcp --dport 23 -j rejected",
            "-A INPUT -j ACCEPT",
            "-A FORWARD -m comment --comment \"all others\" -j logged",
            "-A logged -j LOG",
            "-A logged ! -i lo -m state --state NEW -g rejected",
            "-A rejected -p tcp -j REJECT --reject-with tcp-reset",
        ];
        let verdicts_of = |chain: &str| {
            let verdicts = rules.iter().map(|rule| iptables_verdict(chain, rule));
            verdicts.flatten().collect()
        };
        assert!(blocks("FORWARD", verdicts_of));
        assert!(!blocks("INPUT", verdicts_of));
    }
}
