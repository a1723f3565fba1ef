//! Coexistence with the host firewall.
//!
//! Docker, ufw and firewalld drop forwarded traffic by default. Accepting pod traffic in Trireme's own nftables table
//! is not enough, because a packet that one table accepts can still be dropped by another table. Like kube-proxy, this
//! module therefore inserts accept rules for pod traffic into the tables of those firewalls.

mod catch_all;
mod legacy;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::process::Command;

use crate::nft;
use crate::{Address, Cidr, NetworkError};

/// The nftables rule comments that identify the accept rules for pod traffic that Trireme inserts into the host
/// firewall.
const POD_RULE_COMMENT: &str = "trireme: pods";
const IPV6_POD_RULE_COMMENT: &str = "trireme: IPv6 pods";
/// The nftables family whose tables handle both IPv4 and IPv6.
const INET_FAMILY: &str = "inet";
/// The UDP port on which nodes probe the pod network.
pub const PROBE_PORT: u16 = 10256;

/// An nftables base chain of the host firewall that filters incoming or forwarded packets.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Chain {
    family: &'static str,
    table: String,
    name: String,
    /// True for the `input` hook, false for the `forward` hook.
    input: bool,
    has_drop_policy: bool,
}

impl Chain {
    /// Returns the output of `nft list chain`, with the handles of the rules.
    fn rules(&self) -> Result<String, NetworkError> {
        self.rules_of(&self.name)
    }

    /// Returns the rules of a chain in the same table.
    fn rules_of(&self, name: &str) -> Result<String, NetworkError> {
        list(&["chain", self.family, &self.table, name])
    }

    /// Returns true if the chain blocks the packets that none of its rules accepts. firewalld does that in other chains.
    fn blocks_by_default(&self, rules: &str) -> bool {
        let verdicts_of = |name: &str| {
            let rules = match name == self.name {
                true => rules.to_owned(),
                false => self.rules_of(name).unwrap_or_default(),
            };
            let verdicts = rules.lines().filter_map(catch_all::nftables_verdict);
            verdicts.collect()
        };
        self.has_drop_policy
            || self.table == "firewalld"
            || catch_all::blocks(&self.name, verdicts_of)
    }
}

/// Inserts rules into the host firewall that accept pod traffic and queries to cluster DNS. Returns the names of the
/// nftables chains that were changed. Call this function again whenever the firewall changes, because restarting the host firewall removes the
/// rules.
pub fn admit(pods: Cidr, dns: IpAddr) -> Result<Vec<String>, NetworkError> {
    insert_accept_rules(POD_RULE_COMMENT, pods, Address::from_ip(dns))
}

/// Inserts rules into the host firewall that accept traffic of the IPv6 pod CIDR. This is the IPv6 counterpart of
/// [`admit`].
pub fn admit_ipv6(pods: Cidr<Ipv6Addr>, dns: IpAddr) -> Result<Vec<String>, NetworkError> {
    insert_accept_rules(IPV6_POD_RULE_COMMENT, pods, Address::from_ip(dns))
}

/// Inserts rules into the host firewall that accept traffic of an arbitrary CIDR, as [`admit`] does for the pod CIDR.
/// The rules get the nftables comment `comment`, which identifies them for later removal.
pub fn admit_as(comment: &str, pods: Cidr, dns: Ipv4Addr) -> Result<Vec<String>, NetworkError> {
    insert_accept_rules(comment, pods, Some(dns))
}

fn insert_accept_rules<A: Address>(
    comment: &str,
    pods: Cidr<A>,
    dns: Option<A>,
) -> Result<Vec<String>, NetworkError> {
    let mut changed = legacy::admit(comment, pods, dns)?;
    let mut failure = None;
    for family in [A::NFT_FAMILY, INET_FAMILY] {
        for chain in filter_chains(family, &list(&["chains", family])?) {
            let existing = chain.rules()?;
            if !chain.blocks_by_default(&existing) {
                continue;
            }

            let Chain { table, name, .. } = &chain;
            let source = format!("ip saddr {} ", pods.subnet());
            // Each rule is a list of matches, written as `nft list` prints them.
            let mut missing = match (chain.input, dns) {
                (true, None) => continue,
                (true, Some(dns)) => vec![
                    vec![source.clone(), format!("ip daddr {dns} ")],
                    vec![source, format!("udp dport {PROBE_PORT} ")],
                ],
                (false, _) => vec![vec![source], vec![format!("ip daddr {} ", pods.subnet())]],
            };
            for part in missing.iter_mut().flatten() {
                *part = A::translate_rules(std::mem::take(part));
            }
            let own_rules = || existing.lines().filter(|rule| rule.contains(comment));
            missing.retain(|parts| {
                !own_rules().any(|rule| parts.iter().all(|part| rule.contains(part)))
            });
            if missing.is_empty() {
                continue;
            }

            let chain_path = format!("{family} {table} {name}");
            let rule = |parts: Vec<String>| {
                let selector = parts.concat();
                format!("insert rule {chain_path} {selector}counter accept comment \"{comment}\"\n")
            };
            let rules: String = missing.into_iter().map(rule).collect();
            match nft::apply("the host firewall rules for pods", &rules) {
                Ok(()) => changed.push(chain_path),
                Err(_) if table == "firewalld" => {
                    failure = failure.or(trust_in_firewalld(pods).err())
                }
                Err(error) => failure = Some(error),
            }
        }
    }
    failure.map_or(Ok(changed), Err)
}

/// Adds the pods to firewalld's trusted zone until its next reload. Since version 2.2, only firewalld can change its table.
fn trust_in_firewalld<A: Address>(pods: Cidr<A>) -> Result<(), NetworkError> {
    let cidr = pods.subnet().to_string();
    // Leave the CIDR alone if it is already in a zone, whichever the administrator chose.
    if list(&["table", INET_FAMILY, "firewalld"])?.contains(&format!("saddr {cidr} ")) {
        return Ok(());
    }
    let added = crate::command::run(
        "firewall-cmd",
        &["--zone=trusted", "--add-source", &cidr],
        "",
    );
    added.map(drop).map_err(|error| NetworkError::Firewalld {
        cidr,
        cause: error.to_string(),
    })
}

/// Returns the names of the host firewall's chains that drop incoming packets by default.
pub fn input_filters() -> Result<Vec<String>, NetworkError> {
    let text = list(&["chains"])?;
    let chains = [Ipv4Addr::NFT_FAMILY, Ipv6Addr::NFT_FAMILY, INET_FAMILY]
        .into_iter()
        .flat_map(|family| filter_chains(family, &text));
    let names = chains
        .filter(|chain| chain.input && chain.blocks_by_default(&chain.rules().unwrap_or_default()))
        .map(|chain| format!("{} {} {}", chain.family, chain.table, chain.name));
    Ok(names
        .chain(
            legacy::blocks_by_default(&legacy::rules::<Ipv4Addr>(), "INPUT")
                .then(|| "iptables-legacy INPUT".to_owned()),
        )
        .collect())
}

/// Removes the rules for pods from the host firewall.
pub fn withdraw() -> Result<(), NetworkError> {
    withdraw_as(POD_RULE_COMMENT)?;
    withdraw_as(IPV6_POD_RULE_COMMENT)
}

/// Removes the rules that [`admit_as`] added with `comment`.
pub fn withdraw_as(comment: &str) -> Result<(), NetworkError> {
    legacy::withdraw::<Ipv4Addr>(comment)?;
    legacy::withdraw::<Ipv6Addr>(comment)?;
    for family in [Ipv4Addr::NFT_FAMILY, Ipv6Addr::NFT_FAMILY, INET_FAMILY] {
        for chain in filter_chains(family, &list(&["chains", family])?) {
            let Chain { table, name, .. } = &chain;
            let text = chain.rules()?;
            let matching = text.lines().filter(|line| line.contains(comment));
            let handles = matching.filter_map(|line| line.rsplit_once("# handle "));
            let rules: String = handles
                .map(|(_, handle)| format!("delete rule {family} {table} {name} handle {handle}\n"))
                .collect();
            if !rules.is_empty() {
                nft::apply("the removal of host firewall rules", &rules)?;
            }
        }
    }
    Ok(())
}

fn list(selector: &[&str]) -> Result<String, NetworkError> {
    let output = Command::new("nft")
        .args(["--handle", "list"])
        .args(selector)
        .output();
    let output = output.map_err(|source| NetworkError::NftMissing { source })?;
    // Ignore the exit status, because a table may be deleted while it is being listed.
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Parses the output of `nft list chains` and returns the base chains of other programs that filter pod traffic.
fn filter_chains(family: &'static str, text: &str) -> Vec<Chain> {
    let mut found = Vec::new();
    let mut table = "";
    let mut chain = "";
    for line in text.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["table", table_family, name, "{", ..] if table_family == family => table = name,
            ["table", ..] => table = "",
            ["chain", name, "{", ..] => chain = name,
            ["type", "filter", "hook", hook @ ("forward" | "input"), ..]
                if !table.is_empty() && !table.starts_with("trireme") =>
            {
                found.push(Chain {
                    family,
                    table: table.to_owned(),
                    name: chain.to_owned(),
                    input: hook == "input",
                    has_drop_policy: line.contains("policy drop"),
                });
            }
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_chains_with_drop_policy() {
        let text = "table ip filter {
	chain INPUT {
		type filter hook input priority filter; policy accept;
	}
	chain FORWARD {
		type filter hook forward priority filter; policy drop;
	}
	chain DOCKER {
	}
}
table ip trireme {
	chain unknown_forward {
		type filter hook forward priority filter; policy drop;
	}
}
";
        let mut found = filter_chains("ip", text);
        found.retain(|chain| chain.blocks_by_default(""));
        let names: Vec<_> = found.iter().map(|chain| &*chain.name).collect();
        assert_eq!(names, ["FORWARD"]);
        assert!(!found[0].input);
    }
}
