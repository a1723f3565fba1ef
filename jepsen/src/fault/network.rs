//! Network partitions, implemented with nftables rules that drop packets in the receiver's network namespace.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{ActiveFault, random_machine};
use crate::cluster::Machines;

const TABLE: &str = "jepsen";
/// Time between state changes of a flapping link.
const FLAP_MS: std::ops::Range<u64> = 50..600;

/// Runs an `nft` script in a machine's network namespace.
pub(super) fn nft(namespace: &Path, script: &str) -> Result<()> {
    let mut command = Command::new("nft");
    command
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = trireme_network::spawn_in_netns(&mut command, namespace)?;
    let mut input = child.stdin.take().context("nft has no stdin pipe")?;
    input.write_all(script.as_bytes())?;
    drop(input);
    let output = child.wait_with_output()?;
    ensure!(
        output.status.success(),
        "nft failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// One part of a network partition: the network namespace of a receiving machine, and the source addresses whose
/// packets are dropped there.
type Rule = (PathBuf, Vec<String>);

fn apply_rules(rules: &[Rule]) -> Result<()> {
    for (namespace, senders) in rules {
        let senders = senders.join(", ");
        nft(
            namespace,
            &format!(
                "table ip {TABLE} {{ chain hear {{ type filter hook prerouting priority -300; \
                 ip saddr {{ {senders} }} drop; }}\n}}"
            ),
        )?;
    }
    Ok(())
}

fn remove_rules(rules: &[Rule]) -> Result<()> {
    for (namespace, _) in rules {
        // Declare the table first, so that the deletion succeeds even if it did not exist.
        nft(
            namespace,
            &format!("table ip {TABLE} {{}}\ndelete table ip {TABLE}"),
        )?;
    }
    Ok(())
}

/// Builds the drop rules. Each element of `pairs` is a receiver and the senders whose packets that receiver must drop.
fn rules(machines: &Machines, pairs: &[(&String, Vec<&String>)]) -> Result<Vec<Rule>> {
    pairs
        .iter()
        .map(|(receiver, senders)| {
            let addresses: Result<Vec<String>> = senders
                .iter()
                .map(|sender| machines.address(sender))
                .collect();
            Ok((machines.namespace(receiver)?, addresses?))
        })
        .collect()
}

fn partition(description: String, rules: Vec<Rule>) -> Result<Option<ActiveFault>> {
    apply_rules(&rules)?;
    Ok(Some(ActiveFault::new(description, move |_| {
        remove_rules(&rules)
    })))
}

/// Picks a random server. Returns its name, and the names of all other servers and nodes.
fn pick_server(machines: &Machines, random: &mut ChaCha8Rng) -> Result<(String, Vec<String>)> {
    let name = random_machine(&machines.servers, random)?;
    let all = machines.servers.iter().chain(&machines.nodes);
    let others = all.filter(|other| **other != name).cloned().collect();
    Ok((name, others))
}

fn isolation_rules(machines: &Machines, name: &String, others: &[String]) -> Result<Vec<Rule>> {
    let mut pairs = vec![(name, others.iter().collect())];
    pairs.extend(others.iter().map(|other| (other, vec![name])));
    rules(machines, &pairs)
}

/// Partitions a node from all other machines. Its pods keep running.
pub fn cut_off_node(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let name = random_machine(&machines.nodes, random)?;
    let all = machines.servers.iter().chain(&machines.nodes);
    let others: Vec<String> = all.filter(|other| **other != name).cloned().collect();
    let rules = isolation_rules(machines, &name, &others)?;
    partition(name, rules)
}

pub fn isolate(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let (name, others) = pick_server(machines, random)?;
    let rules = isolation_rules(machines, &name, &others)?;
    partition(name, rules)
}

/// Partitions a group of servers from all other machines. The group's members still reach each other.
pub fn isolate_group(machines: &Machines, group: &[String]) -> Result<ActiveFault> {
    let all = machines.servers.iter().chain(&machines.nodes);
    let (inside, outside): (Vec<&String>, Vec<&String>) =
        all.partition(|name| group.contains(name));
    let mut pairs = Vec::new();
    pairs.extend(inside.iter().map(|receiver| (*receiver, outside.clone())));
    pairs.extend(outside.iter().map(|receiver| (*receiver, inside.clone())));

    let rules = rules(machines, &pairs)?;
    apply_rules(&rules)?;
    Ok(ActiveFault::new(group.join(", "), move |_| {
        remove_rules(&rules)
    }))
}

pub fn deaf(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let (name, others) = pick_server(machines, random)?;
    let rules = rules(machines, &[(&name, others.iter().collect())])?;
    partition(name, rules)
}

pub fn mute(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let (name, others) = pick_server(machines, random)?;
    let pairs: Vec<_> = others.iter().map(|other| (other, vec![&name])).collect();
    let rules = rules(machines, &pairs)?;
    partition(name, rules)
}

pub fn bridge(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let mut servers = machines.servers.clone();
    servers.shuffle(random);
    let [one, other, ..] = servers.as_slice() else {
        println!("bridge: skipped: requires three servers");
        return Ok(None);
    };
    let rules = rules(machines, &[(one, vec![other]), (other, vec![one])])?;
    partition(format!("{one} partitioned from {other}"), rules)
}

pub fn flap(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let (name, others) = pick_server(machines, random)?;
    let rules = isolation_rules(machines, &name, &others)?;
    let stopped = Arc::new(AtomicBool::new(false));
    let mut random = ChaCha8Rng::seed_from_u64(random.random());
    let flapping = std::thread::spawn({
        let rules = rules.clone();
        let stopped = stopped.clone();
        move || -> Result<()> {
            while !stopped.load(Ordering::SeqCst) {
                apply_rules(&rules)?;
                std::thread::sleep(Duration::from_millis(random.random_range(FLAP_MS)));
                remove_rules(&rules)?;
                std::thread::sleep(Duration::from_millis(random.random_range(FLAP_MS)));
            }
            Ok(())
        }
    });
    Ok(Some(ActiveFault::new(name, move |_| {
        stopped.store(true, Ordering::SeqCst);
        let flapped = flapping.join();
        remove_rules(&rules)?;
        flapped.map_err(|_| anyhow::anyhow!("link flapping thread panicked"))?
    })))
}
