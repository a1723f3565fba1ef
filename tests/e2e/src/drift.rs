//! Generates changes to a node's network, as another program on the host would make them.
//!
//! The changes are derived from what `nft`, `ip` and `bridge` report, not from a list of what the node is known to create.
//! A new kind of route, chain or interface is therefore covered without a change to this module.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use trireme_network::run_in;

/// The interface of a test machine, which belongs to the host rather than to Trireme.
pub const UPLINK: &str = "eth0";
/// The prefix of Trireme's nftables tables, and of the comments of its rules in other tables.
const OWN_PREFIX: &str = "trireme";
/// The prefix of the node's end of a pod's veth pair.
const POD_LINK_PREFIX: &str = "tp";

/// A shell command that removes or alters one resource.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Drift {
    /// The resource's value of the label `resource` in `trireme_node_host_repairs_total`.
    pub resource: &'static str,
    pub command: String,
    /// False if the kernel sends no notification, so that the node must poll.
    pub is_notified: bool,
}

/// A description of each resource of a node, with the changes that can be made to it.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    resources: BTreeMap<String, Vec<Drift>>,
}

/// Runs a shell script in a network namespace and returns its stdout.
pub fn shell(namespace: &Path, script: &str) -> Result<String> {
    let output = run_in(namespace, || {
        Command::new("sh").args(["-ec", script]).output()
    })??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{script}: {stderr}");
    Ok(String::from_utf8(output.stdout)?)
}

impl Inventory {
    /// Lists the network resources in a node's namespace.
    pub fn of_network(namespace: &Path) -> Result<Inventory> {
        let mut inventory = Inventory::default();
        inventory.add_nftables(&shell(namespace, "nft --json --stateless list ruleset")?)?;
        inventory.add_links(&shell(namespace, "ip -json address")?)?;
        for family in ["-4", "-6"] {
            let routes = shell(namespace, &format!("ip {family} route show table all"))?;
            inventory.add_routes(family, &routes);
            inventory.add_rules(family, &shell(namespace, &format!("ip {family} rule"))?);
        }
        inventory.add_neighbours(&shell(namespace, "ip neighbour show nud permanent")?);
        run_in(namespace, || inventory.add_sysctls())??;
        Ok(inventory)
    }

    /// Adds a resource whose changes the kernel reports.
    pub fn add(&mut self, resource: &'static str, description: String, commands: Vec<String>) {
        self.insert(resource, description, commands, true);
    }

    /// Adds a resource whose changes the kernel does not report.
    pub fn add_polled(&mut self, resource: &'static str, description: String, command: String) {
        self.insert(resource, description, vec![command], false);
    }

    fn insert(
        &mut self,
        resource: &'static str,
        description: String,
        commands: Vec<String>,
        is_notified: bool,
    ) {
        let drifts = commands.into_iter().map(|command| Drift {
            resource,
            command,
            is_notified,
        });
        self.resources.insert(description, drifts.collect());
    }

    pub fn drifts(&self) -> BTreeSet<Drift> {
        self.resources.values().flatten().cloned().collect()
    }

    /// Drops the resources that change when pods come and go.
    #[must_use]
    pub fn without_pods(mut self) -> Inventory {
        self.resources.retain(|description, _| {
            let mut words = description.split([' ', '/']);
            !description.starts_with("nftables ")
                && !words.any(|word| word.starts_with(POD_LINK_PREFIX))
        });
        self
    }

    /// Fails unless this inventory has the same resources as `expected`.
    pub fn ensure_equals(&self, expected: &Inventory) -> Result<()> {
        let missing = expected.not_in(self);
        let unexpected = self.not_in(expected);
        ensure!(
            missing.is_empty() && unexpected.is_empty(),
            "missing: {missing:#?}, unexpected: {unexpected:#?}"
        );
        Ok(())
    }

    /// Fails unless this inventory has at least the resources of `expected`.
    pub fn ensure_includes(&self, expected: &Inventory) -> Result<()> {
        let missing = expected.not_in(self);
        ensure!(missing.is_empty(), "missing: {missing:#?}");
        Ok(())
    }

    fn not_in(&self, other: &Inventory) -> Vec<&String> {
        let descriptions = self.resources.keys();
        descriptions
            .filter(|description| !other.resources.contains_key(*description))
            .collect()
    }

    fn add_nftables(&mut self, ruleset: &str) -> Result<()> {
        let mut ruleset: Value = serde_json::from_str(ruleset)?;
        let entries = ruleset["nftables"].as_array_mut().context("no ruleset")?;
        let mut objects = Vec::new();
        for entry in entries.iter_mut().filter_map(Value::as_object_mut) {
            objects.extend(entry.iter_mut());
        }

        for (kind, object) in objects {
            normalize(object);
            let field = |name: &str| object[name].as_str().unwrap_or_default();
            let table = format!("{} {}", field("family"), field("table"));
            if !(field("table").starts_with(OWN_PREFIX) || field("name").starts_with(OWN_PREFIX)) {
                if field("comment").starts_with(OWN_PREFIX) {
                    let commands = vec![format!("nft flush chain {table} {}", field("chain"))];
                    self.add("firewall_rule", format!("firewall rule {object}"), commands);
                }
                continue;
            }

            let commands = match kind.as_str() {
                "table" => {
                    let table = format!("{} {}", field("family"), field("name"));
                    let commands = vec![
                        "nft flush ruleset".to_owned(),
                        format!("nft delete table {table}"),
                        format!("nft flush table {table}"),
                        format!("nft 'add table {table} {{ flags dormant; }}'"),
                    ];
                    self.add("table", format!("table {table}"), commands);
                    Vec::new()
                }
                "rule" => vec![
                    format!("nft flush chain {table} {}", field("chain")),
                    format!("nft insert rule {table} {} drop", field("chain")),
                ],
                "set" | "map" if object["elem"].is_array() => {
                    vec![format!("nft flush {kind} {table} {}", field("name"))]
                }
                _ => Vec::new(),
            };
            self.add("table", format!("nftables {kind} {object}"), commands);
        }
        Ok(())
    }

    fn add_links(&mut self, links: &str) -> Result<()> {
        let links: Vec<Value> = serde_json::from_str(links)?;
        for link in &links {
            let name = link["ifname"].as_str().context("a link has no name")?;
            if name == UPLINK {
                continue;
            }

            let addresses = link["addr_info"].as_array().into_iter().flatten();
            let is_of_kernel = |address: &&Value| {
                let local = address["local"].as_str().unwrap_or_default();
                ["127.0.0.1", "::1"].contains(&local) || local.starts_with("fe80:")
            };
            for address in addresses.filter(|address| !is_of_kernel(address)) {
                let local = address["local"].as_str().unwrap_or_default();
                let address = format!("{local}/{} dev {name}", address["prefixlen"]);
                let commands = vec![format!("ip address delete {address}")];
                self.add("address", format!("address {address}"), commands);
            }

            if name != "lo" {
                let mut flags = link["flags"].as_array().into_iter().flatten();
                let is_up = flags.any(|flag| flag == "UP");
                let commands = vec![
                    format!("ip link set {name} down"),
                    format!("ip link set {name} mtu 1300"),
                    format!("ip link set {name} address 02:00:00:00:00:99"),
                    format!("ip link delete {name}"),
                ];
                let attributes = format!("up={is_up} {} {}", link["mtu"], link["address"]);
                self.add("link", format!("link {name} {attributes}"), commands);
            }
        }
        Ok(())
    }

    fn add_routes(&mut self, family: &str, routes: &str) {
        for route in routes.lines().map(str::trim) {
            let is_host_default = route.starts_with("default") && !route.contains("table");
            if route.contains("proto kernel") || is_host_default {
                continue;
            }
            let mut commands = vec![format!("ip {family} route delete {route}")];
            if let Some(destination) = route.split(' ').next()
                && destination.starts_with(|first: char| first.is_ascii_digit())
                && !route.contains("table")
            {
                commands.push(format!("ip {family} route replace blackhole {destination}"));
            }
            self.add("route", format!("route {route}"), commands);
        }
    }

    fn add_rules(&mut self, family: &str, rules: &str) {
        const KERNEL_PRIORITIES: [&str; 3] = ["0", "32766", "32767"];

        for (priority, rule) in rules.lines().filter_map(|line| line.split_once(':')) {
            if !KERNEL_PRIORITIES.contains(&priority) {
                let commands = vec![format!("ip {family} rule delete priority {priority}")];
                self.add("routing_rule", format!("rule {family} {rule}"), commands);
            }
        }
    }

    fn add_neighbours(&mut self, neighbours: &str) {
        for line in neighbours.lines() {
            if let Some((neighbour, _)) = line.split_once(" lladdr ") {
                let commands = vec![
                    format!("ip neighbour delete {neighbour}"),
                    format!("ip neighbour replace {neighbour} lladdr 02:00:00:00:00:99"),
                ];
                self.add("neighbour", format!("neighbour {line}"), commands);
            }
        }
    }

    /// Adds the switches that are off in a new network namespace, and on in the calling thread's.
    fn add_sysctls(&mut self) -> Result<()> {
        let is_on = |path: &str| std::fs::read_to_string(path).is_ok_and(|value| value == "1\n");
        for entry in std::fs::read_dir("/proc/sys/net/ipv4/conf")? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if ["lo", "default"].contains(&name.as_str()) {
                continue;
            }
            for setting in ["forwarding", "route_localnet", "src_valid_mark"] {
                let path = format!("/proc/sys/net/ipv4/conf/{name}/{setting}");
                if is_on(&path) {
                    let commands = vec![format!("echo 0 > {path}")];
                    let is_notified = setting == "forwarding";
                    self.insert("sysctl", format!("sysctl {path}"), commands, is_notified);
                }
            }
        }
        Ok(())
    }
}

/// Removes what differs between two instances of the same nftables object: its handle, and the order of its elements.
fn normalize(object: &mut Value) {
    if let Some(fields) = object.as_object_mut() {
        fields.remove("handle");
        if let Some(elements) = fields.get_mut("elem").and_then(Value::as_array_mut) {
            elements.sort_by_key(Value::to_string);
        }
    }
}
