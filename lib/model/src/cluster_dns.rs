//! Custom DNS rules, in the format of k3s's ConfigMap `coredns-custom`.
//!
//! A key that ends with `.server` has server blocks of a Corefile, and one that ends with `.override` has plugins for all
//! names. Of CoreDNS's plugins, `forward` and `hosts` are implemented.

mod corefile;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde_json::Value;

use crate::meta;
use corefile::Directive;

pub const NAMESPACE: &str = "kube-system";
pub const CONFIG_MAP: &str = "coredns-custom";

const DNS_PORT: u16 = 53;
/// The destination of `forward` that stands for the node's own resolvers.
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The plugins and options that do not change an answer.
const WITHOUT_EFFECT: [&str; 20] = [
    "bufsize",
    "cache",
    "debug",
    "errors",
    "expire",
    "fallthrough",
    "health",
    "health_check",
    "loadbalance",
    "log",
    "loop",
    "max_concurrent",
    "max_fails",
    "no_reverse",
    "policy",
    "prefer_udp",
    "prometheus",
    "ready",
    "reload",
    "ttl",
];

/// The names are in lower case and have no final dot. The root zone is the empty name.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The resolvers of each zone. An empty list stands for the node's resolvers.
    pub zones: BTreeMap<String, Vec<SocketAddr>>,
    pub hosts: BTreeMap<String, BTreeSet<IpAddr>>,
    /// Describes each part of the text that has no effect.
    pub warnings: Vec<String>,
}

/// Returns true for the ConfigMap that holds the rules.
pub fn is_configuration(config_map: &Value) -> bool {
    meta::namespace(config_map) == NAMESPACE && meta::name(config_map) == CONFIG_MAP
}

impl Rules {
    pub fn from_config_map(config_map: &Value) -> Rules {
        let mut rules = Rules::default();
        for (key, text) in config_map["data"].as_object().into_iter().flatten() {
            let first_warning = rules.warnings.len();
            let text = text.as_str().unwrap_or_default();
            match key.rsplit('.').next() {
                Some("server") => rules.add_corefile(text),
                Some("override") => rules.add_override(text),
                _ => rules.ignore("this key, whose name ends with neither .server nor .override"),
            }
            for warning in &mut rules.warnings[first_warning..] {
                *warning = format!("data[{key}]: {warning}");
            }
        }
        rules
    }

    /// Adds the server blocks of a Corefile.
    pub fn add_corefile(&mut self, text: &str) {
        for server in self.parse(text) {
            let addresses = server
                .words
                .iter()
                .flat_map(|word| word.split_terminator(','));
            for address in addresses {
                match zone_of_server(address) {
                    Some(zone) if !server.block.is_empty() => {
                        self.add_plugins(&zone, &server.block)
                    }
                    _ => self.ignore(format_args!("the server block {address:?}")),
                }
            }
        }
    }

    fn add_override(&mut self, text: &str) {
        let plugins = self.parse(text);
        self.add_plugins("", &plugins);
    }

    fn parse<'a>(&mut self, text: &'a str) -> Vec<Directive<'a>> {
        corefile::parse(text).unwrap_or_else(|| {
            self.ignore("this text, whose braces do not match");
            Vec::new()
        })
    }

    fn ignore(&mut self, part: impl std::fmt::Display) {
        self.warnings.push(format!("cluster DNS ignores {part}"));
    }

    fn add_plugins(&mut self, zone: &str, plugins: &[Directive<'_>]) {
        for plugin in plugins {
            match &plugin.words[..] {
                ["forward", from, destinations @ ..] if !destinations.is_empty() => {
                    self.add_forward(zone, from, destinations);
                    self.ignore_options(&plugin.block);
                }
                ["hosts", arguments @ ..] => self.add_hosts(zone, arguments, &plugin.block),
                _ => self.ignore_options(std::slice::from_ref(plugin)),
            }
        }
    }

    fn ignore_options(&mut self, options: &[Directive<'_>]) {
        for option in options {
            let name = option.words.first().unwrap_or(&"{");
            if !WITHOUT_EFFECT.contains(name) {
                self.ignore(format_args!("{:?}", option.words.join(" ")));
            }
        }
    }

    fn add_forward(&mut self, server_zone: &str, from: &str, destinations: &[&str]) {
        let zone = match normalize(from) {
            Some(from) if is_in_zone(&from, server_zone) => from,
            Some(from) if is_in_zone(server_zone, &from) => server_zone.to_owned(),
            _ => {
                return self.ignore(format_args!(
                    "\"forward {from}\" in the zone {server_zone:?}"
                ));
            }
        };

        let mut resolvers = Vec::new();
        for destination in destinations.iter().filter(|text| **text != RESOLV_CONF) {
            match resolver(destination) {
                Some(resolver) => resolvers.push(resolver),
                None => self.ignore(format_args!(
                    "the resolver {destination:?}, which is not an IP address for plain DNS"
                )),
            }
        }
        if !resolvers.is_empty() || destinations.contains(&RESOLV_CONF) {
            self.zones.entry(zone).or_insert(resolvers);
        }
    }

    fn add_hosts(&mut self, zone: &str, arguments: &[&str], block: &[Directive<'_>]) {
        if let Some(file) = arguments.first().filter(|file| **file != "/dev/null") {
            self.ignore(format_args!("the hosts file {file:?}"));
        }

        for entry in block {
            let Some(address) = entry.words.first().and_then(|word| word.parse().ok()) else {
                self.ignore_options(std::slice::from_ref(entry));
                continue;
            };
            for text in &entry.words[1..] {
                match normalize(text).filter(|name| is_in_zone(name, zone)) {
                    Some(name) => drop(self.hosts.entry(name).or_default().insert(address)),
                    None => self.ignore(format_args!("the host {text:?} in the zone {zone:?}")),
                }
            }
        }
    }
}

/// Returns `None` unless `text` is a domain name.
fn normalize(text: &str) -> Option<String> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    (name.bytes().all(is_allowed) && !name.starts_with('.')).then_some(name)
}

fn is_in_zone(name: &str, zone: &str) -> bool {
    let prefix = name.strip_suffix(zone);
    zone.is_empty() || prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
}

/// Parses `[dns://]ZONE[:53]`.
fn zone_of_server(address: &str) -> Option<String> {
    let address = address.strip_prefix("dns://").unwrap_or(address);
    normalize(address.strip_suffix(":53").unwrap_or(address))
}

/// Parses `[dns://]IP[:PORT]`.
fn resolver(text: &str) -> Option<SocketAddr> {
    let text = text.strip_prefix("dns://").unwrap_or(text);
    let with_default_port = text.parse().map(|ip| SocketAddr::new(ip, DNS_PORT));
    with_default_port.or_else(|_| text.parse()).ok()
}
