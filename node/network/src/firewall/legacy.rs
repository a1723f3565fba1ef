//! Host firewalls in iptables-legacy, whose rules nftables does not show.

use super::catch_all;
use crate::{Address, Cidr, NetworkError, command};

fn program<A: Address>() -> String {
    format!("{}tables-legacy", A::NFT_FAMILY)
}

/// Returns the rules of the filter table. Listing an unused table would create it, so that is checked first.
pub(super) fn rules<A: Address>() -> String {
    let tables = std::fs::read_to_string(format!(
        "/proc/thread-self/net/{}_tables_names",
        A::NFT_FAMILY
    ));
    match tables.is_ok_and(|names| names.contains("filter")) {
        true => command::run(&program::<A>(), &["-w", "5", "-S"], "").unwrap_or_default(),
        false => String::new(),
    }
}

fn change<A: Address>(action: &str, rule: &str, comment: &str) -> Result<(), NetworkError> {
    let arguments = ["-w", "5", action]
        .into_iter()
        .chain(rule.split(' '))
        .chain(["-m", "comment", "--comment", comment, "-j", "ACCEPT"]);
    command::run(&program::<A>(), &arguments.collect::<Vec<_>>(), "").map(drop)
}

/// Returns true if a chain has the policy `DROP`, or a catch-all rule that drops or rejects.
pub(super) fn blocks_by_default(rules: &str, chain: &str) -> bool {
    let verdicts_of = |name: &str| {
        let lines = rules.lines();
        lines
            .filter_map(|rule| catch_all::iptables_verdict(name, rule))
            .collect()
    };
    rules.contains(&format!("-P {chain} DROP")) || catch_all::blocks(chain, verdicts_of)
}

/// Accepts pod traffic in the chains that block it by default. Returns the changed chains.
pub(super) fn admit<A: Address>(
    comment: &str,
    pods: Cidr<A>,
    dns: Option<A>,
) -> Result<Vec<String>, NetworkError> {
    let existing = rules::<A>();
    let pods = pods.subnet();
    let mut changed = Vec::new();
    let mut wanted = vec![
        ("FORWARD", format!("-s {pods}")),
        ("FORWARD", format!("-d {pods}")),
        (
            "INPUT",
            format!("-s {pods} -p udp -m udp --dport {}", super::PROBE_PORT),
        ),
    ];
    wanted.extend(dns.map(|dns| ("INPUT", format!("-s {pods} -d {dns}/{}", A::BITS))));
    for (chain, selector) in wanted {
        let rule = format!("{chain} {selector}");
        if blocks_by_default(&existing, chain)
            && !existing.contains(&format!("-A {rule} -m comment"))
        {
            change::<A>("-I", &rule, comment)?;
            changed.push(format!("{} {chain}", program::<A>()));
        }
    }
    changed.dedup();
    Ok(changed)
}

pub(super) fn withdraw<A: Address>(comment: &str) -> Result<(), NetworkError> {
    let suffix = format!(" -m comment --comment \"{comment}\" -j ACCEPT");
    rules::<A>()
        .lines()
        .filter_map(|line| line.strip_prefix("-A ")?.strip_suffix(&suffix))
        .try_for_each(|rule| change::<A>("-D", rule, comment))
}
