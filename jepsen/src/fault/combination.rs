//! Combined faults: machine events on different servers, and then one more fault of any kind. They are active together,
//! and are healed in reverse order.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use rand_chacha::ChaCha8Rng;

use super::machine::Impact;
use super::{ActiveFault, Fault, leader};
use crate::cluster::Machines;

/// The machine events that other faults can follow.
const EVENTS: [&str; 17] = [
    "revert",
    "clone",
    "clone-stopped",
    "reinstall",
    "reinstall-first",
    "late-store",
    "late-store-refilled",
    "late-mount",
    "late-mount-first",
    "boot-clock",
    "new-hostname",
    "new-address",
    "rename",
    "rejoin",
    "interrupted-set-aside",
    "needless-recovery",
    "lost-identity",
];
/// The faults that need all servers to be healthy.
const EXCLUSIVE: [&str; 18] = [
    "reboot",
    "upgrade",
    "replace",
    "late-servers",
    "corrupt-snapshot",
    "revert-first",
    "late-stores",
    "boot-clocks",
    "forced-recovery",
    "interrupted-recovery",
    "interrupted-salvage",
    "restore-copy",
    "misplaced-restore",
    "lose-leader-site",
    "lose-follower-site",
    "lose-witness",
    "revoke",
    "rotate-keys",
];
/// The faults that do not count as a failed server, because they affect no server, or all servers alike.
const WITHOUT_VICTIM: [&str; 11] = [
    "none",
    "clone",
    "kill-all",
    "power-loss",
    "slow-links",
    "lossy-links",
    "kill-agent",
    "host-drift",
    "lose-node",
    "node-power-loss",
    "cut-off-node",
];

/// Checks that faults can be combined in this order.
///
/// # Errors
/// Fails with the reason why they cannot.
pub fn validate(faults: &[&Fault]) -> Result<()> {
    let names: Vec<&str> = faults.iter().map(|fault| fault.name).collect();
    ensure!(!names.is_empty(), "no fault was given");
    for pair in names.windows(2) {
        let earlier = pair[0];
        let later = pair[1];
        for name in pair {
            ensure!(
                !EXCLUSIVE.contains(name),
                "{name} cannot be combined with other faults"
            );
        }
        ensure!(
            EVENTS.contains(&earlier),
            "{earlier} must come last, because it is not a machine event"
        );
        ensure!(
            !later.ends_with("-first"),
            "{later} must come first, because it cannot choose another server"
        );
    }

    let hides_disk = names.iter().any(|name| name.starts_with("late-"));
    ensure!(
        !hides_disk || !names.contains(&"power-loss"),
        "power-loss cannot be combined with a late mount, because it remounts every disk"
    );
    Ok(())
}

/// Returns the number of servers with which the cluster tolerates all of these faults at once.
fn required_servers(faults: &[&Fault]) -> usize {
    let with_victim = faults
        .iter()
        .filter(|fault| !WITHOUT_VICTIM.contains(&fault.name));
    2 * with_victim.count() + 1
}

/// Injects one fault or a combination. Returns `None`, with nothing injected, if one of the faults is skipped.
pub(crate) fn inject(
    machines: &Machines,
    faults: &[&Fault],
    random: &mut ChaCha8Rng,
) -> Result<Option<ActiveFault>> {
    if let [fault] = faults {
        return (fault.begin)(machines, random);
    }
    let required = required_servers(faults);
    if machines.servers.len() < required {
        println!(
            "{}: skipped: the combination needs {required} servers",
            name(faults)
        );
        return Ok(None);
    }

    // A later fault can prolong an event until a repair is the correct response.
    let mut impact = Impact {
        allows_repair: true,
        ..Impact::default()
    };
    let mut active = Vec::new();
    for (index, fault) in faults.iter().enumerate() {
        let mut reserved = impact.victims.clone();
        if index + 1 < faults.len() {
            // The last fault may need the leader.
            reserved.push(leader(machines)?);
        }
        std::fs::write(reservations(machines), reserved.join("\n"))?;
        let injected = (fault.begin)(machines, random);
        std::fs::remove_file(reservations(machines))?;

        let Some(mut injected) = injected? else {
            heal_in_reverse(machines, active)?;
            return Ok(None);
        };
        if let Some(part) = injected.impact.take() {
            impact.victims.extend(part.victims);
            impact.baselines.extend(part.baselines);
        }
        active.push(injected);
    }

    let descriptions: Vec<&str> = active.iter().map(|fault| fault.what.as_str()).collect();
    let what = descriptions.join("; ");
    let damage = active
        .iter_mut()
        .flat_map(|fault| fault.damage.drain(..))
        .collect();
    let mut combined = ActiveFault::new(what, |machines| heal_in_reverse(machines, active));
    combined.damage = damage;
    combined.impact = Some(impact);
    Ok(Some(combined))
}

fn heal_in_reverse(machines: &Machines, faults: Vec<ActiveFault>) -> Result<()> {
    let mut reversed = faults.into_iter().rev();
    reversed.try_for_each(|fault| fault.heal(machines))
}

/// Returns the name of a combination, such as `revert+isolate`.
pub(crate) fn name(faults: &[&Fault]) -> &'static str {
    if let [fault] = faults {
        return fault.name;
    }
    let names: Vec<&str> = faults.iter().map(|fault| fault.name).collect();
    // `Round::fault` is a `&'static str`. This leaks a few bytes for each round.
    names.join("+").leak()
}

/// Returns the file that lists the servers that the fault being injected must not choose. The list is not an argument,
/// because the signature of [`Fault::begin`] is public.
fn reservations(machines: &Machines) -> PathBuf {
    machines.cluster.scratch().join("reserved-servers")
}

/// Returns the servers among `names` that no other fault of the combination needs.
pub(super) fn unreserved(machines: &Machines, names: &[String]) -> Vec<String> {
    let reserved = std::fs::read_to_string(reservations(machines)).unwrap_or_default();
    let is_free = |name: &&String| !reserved.lines().any(|line| line == *name);
    names.iter().filter(is_free).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::ALL;

    fn parse(text: &str) -> Vec<&'static Fault> {
        let find = |name| ALL.iter().find(|fault| fault.name == name).expect(name);
        text.split('+').map(find).collect()
    }

    #[test]
    fn every_listed_fault_exists() {
        for name in EVENTS.iter().chain(&EXCLUSIVE).chain(&WITHOUT_VICTIM) {
            parse(name);
        }
    }

    #[test]
    fn only_machine_events_can_be_followed() {
        let is_valid = |text| validate(&parse(text)).is_ok();
        assert!(is_valid("upgrade"));
        assert!(is_valid("reinstall-first+revert+power-loss"));
        assert!(!is_valid("isolate+revert"));
        assert!(!is_valid("revert+replace"));
        assert!(!is_valid("revert+reinstall-first"));
        assert!(!is_valid("late-store+clone+power-loss"));
    }

    #[test]
    fn the_victims_of_a_combination_are_a_minority() {
        assert_eq!(required_servers(&parse("revert+power-loss")), 3);
        assert_eq!(required_servers(&parse("revert+isolate")), 5);
    }
}
