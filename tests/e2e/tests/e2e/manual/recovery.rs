//! Runs the procedures of the recovery page for the first server, a joined server, a witness and a node. Every machine
//! has a non-default configuration, which each procedure must keep.

use anyhow::{Result, ensure};
use e2e::eventually;
use e2e::manual::{Block, Page};
use serde_json::Value;

use super::{ManualRunner, TIMEOUT};

const WITNESS_ROLE: (&str, &str) = ("--for server", "--for witness");

struct Recovery<'a> {
    runner: &'a mut ManualRunner,
    page: &'a Page,
    /// The expected members, as `NAME ZONE ADDRESS`. A witness has the address `witness`.
    members: Vec<&'static str>,
}

/// Afterwards, s1 is the only server, and s2 and s3 are powered off.
pub(super) fn check_procedures(runner: &mut ManualRunner, page: &Page) -> Result<()> {
    let members = vec!["s1 a 192.0.2.11", "s2 b 192.0.2.12", "s3 c 192.0.2.13"];
    let mut recovery = Recovery {
        runner,
        page,
        members,
    };
    recovery.configure()?;
    recovery.check_servers()?;
    recovery.check_witness()?;
    recovery.check_disasters()
}

impl Recovery<'_> {
    fn run(&mut self, machine: &str, script: &str) -> Result<String> {
        self.runner.rack.run(machine, script)
    }

    fn add_flags(&mut self, machine: &str, service: &str, flags: &str) -> Result<()> {
        let script = format!("sed -i 's/^OPTIONS=\"/&{flags} /' /etc/default/trireme-{service}");
        self.run(machine, &script).map(drop)
    }

    fn configure(&mut self) -> Result<()> {
        for (machine, zone) in [("s1", "a"), ("s2", "b"), ("s3", "c")] {
            self.add_flags(machine, "server", &format!("--zone {zone}"))?;
            self.run(machine, "systemctl restart trireme-server")?;
            self.runner
                .wait_until_healthy("the server has restarted", 3)?;
        }
        self.add_flags("n1", "node", "--max-pods 77")?;
        self.run("n1", "systemctl restart trireme-node")?;
        self.verify("the configuration")
    }

    /// Returns a section's commands, with replacements in the commands and in the names of their machines.
    fn commands(&self, section: &str, replacements: &[(&str, &str)]) -> Result<Vec<Block>> {
        let mut blocks = self.page.section(section)?;
        for block in &mut blocks {
            for text in block.machines.iter_mut().chain([&mut block.script]) {
                for (from, to) in replacements {
                    *text = text.replace(from, to);
                }
            }
        }
        Ok(blocks)
    }

    fn follow(&mut self, section: &str, replacements: &[(&str, &str)]) -> Result<()> {
        let blocks = self.commands(section, replacements)?;
        self.runner.run_blocks(&blocks)?;
        self.verify(&format!("{section:?} with {replacements:?}"))
    }

    /// Waits until the cluster is healthy, and every machine has its role and its configuration.
    fn verify(&mut self, step: &str) -> Result<()> {
        let description = format!("the cluster is as expected after {step}");
        self.runner
            .wait_until_healthy(&description, self.members.len())?;
        self.members.sort();
        eventually(&description, TIMEOUT, || {
            let status = self.run("s1", "trireme status --output json")?;
            let status: Value = serde_json::from_str(&status)?;
            let servers = status["servers"].as_array().into_iter().flatten();
            let members: Vec<String> = servers.map(describe).collect();
            ensure!(members == self.members, "{members:?}");

            let arguments =
                "tr '\\0' ' ' < /proc/$(systemctl show -P MainPID trireme-node)/cmdline";
            let arguments = self.run("n1", arguments)?;
            ensure!(arguments.contains("--max-pods 77"), "{arguments}");
            Ok(())
        })?;

        if self
            .members
            .iter()
            .any(|member| member.ends_with("witness"))
        {
            self.run("s3", "test ! -e /var/lib/trireme/server/tls/ca-key.pem")?;
        }
        Ok(())
    }

    fn expect(&mut self, old: &str, new: &'static str) {
        self.members.retain(|member| !member.starts_with(old));
        self.members.push(new);
    }

    fn reinstall_s3(&mut self) -> Result<()> {
        self.runner.rack.cut_power("s3")?;
        self.runner.rack.replace_disk("s3")?;
        self.runner.rack.power_on("s3")
    }

    fn check_servers(&mut self) -> Result<()> {
        self.reinstall_s3()?;
        self.follow("Replace a server", &[("--join", "--zone c --join")])?;

        self.run("s1", "trireme member remove s2")?;
        self.follow("Rejoin a server", &[])?;

        // The first server's flag `--bootstrap` must not keep it from joining.
        self.run("s3", "trireme member remove s1")?;
        let first_server = [("s1", "s3"), ("s2", "s1"), ("192.0.2.11", "192.0.2.13")];
        self.follow("Rejoin a server", &first_server)?;

        let renaming = self.commands("Rename a machine", &[])?;
        self.runner.run_blocks(&renaming)?;
        self.expect("s3", "rack-b-1 c 192.0.2.13");
        self.follow("Rejoin a server", &[("s2", "s3")])?;

        self.expect("s2", "s2 b 192.0.2.32");
        self.follow("Change a server's address", &[])
    }

    fn check_witness(&mut self) -> Result<()> {
        let rejoin = [WITNESS_ROLE, ("s2", "s3")];
        self.run("s1", "trireme member remove rack-b-1")?;
        self.add_flags("s3", "server", "--witness")?;
        self.expect("rack-b-1", "rack-b-1 c witness");
        self.follow("Rejoin a server", &rejoin)?;

        let renaming = [("rack-b-1", "s3"), ("remove s3", "remove rack-b-1")];
        let renaming = self.commands("Rename a machine", &renaming)?;
        self.runner.run_blocks(&renaming)?;
        self.expect("rack-b-1", "s3 c witness");
        self.follow("Rejoin a server", &rejoin)?;

        self.reinstall_s3()?;
        let configuration = ("--join", "--witness --zone c --join");
        self.follow("Replace a server", &[WITNESS_ROLE, configuration])?;

        // A witness moves by rejoining.
        self.run("s1", "trireme member remove s3")?;
        let moving = "ip address add 192.0.2.33/24 dev eth0; sed -i s/192.0.2.13/192.0.2.33/ /etc/default/trireme-server";
        self.run("s3", moving)?;
        self.follow("Rejoin a server", &rejoin)?;
        self.run("s1", "trireme member list | grep 192.0.2.33")
            .map(drop)
    }

    fn check_disasters(&mut self) -> Result<()> {
        self.runner.rack.cut_power("s2")?;
        self.runner.rack.cut_power("s3")?;
        self.members.truncate(1);
        self.follow("Recover from quorum loss", &[])?;

        let undo = "systemctl stop trireme-server; trireme store set-aside; \
            timeout 20 trireme server --config /dev/null --bootstrap --address 192.0.2.11 2>&1 | grep 'trireme store reinstate 2'; \
            trireme store reinstate 2; systemctl start trireme-server";
        self.run("s1", undo)?;
        self.verify("`trireme store reinstate`")?;

        let copy = "systemctl stop trireme-server; cp -a /var/lib/trireme/server /var/lib/trireme/copy; \
            systemctl start trireme-server";
        self.run("s1", copy)?;
        for section in [
            "Restore a copy of a single server",
            "Stores that were set aside",
            "Recover from a damaged store",
            "Restore a backup",
        ] {
            self.follow(section, &[])?;
        }
        Ok(())
    }
}

fn describe(server: &Value) -> String {
    let text = |field: &str| server[field].as_str().unwrap_or_default();
    let host = text("address").trim_end_matches(":6443");
    format!("{} {} {host}", text("name"), text("zone"))
}
