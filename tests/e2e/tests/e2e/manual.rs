//! Tests the Debian package and the commands in the manual. The test installs the package from `make package` on
//! machines that run systemd, and executes the manual's commands in order. It then advances the machines' clocks by
//! years to test certificate renewal.

mod recovery;

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use e2e::isolation::in_private_network;
use e2e::machine::{Rack, package};
use e2e::manual::{Block, Page};
use e2e::{Kubectl, eventually};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const MACHINES: [(&str, &str); 4] = [
    ("s1", "192.0.2.11"),
    ("s2", "192.0.2.12"),
    ("s3", "192.0.2.13"),
    ("n1", "192.0.2.21"),
];

struct ManualRunner {
    rack: Rack,
    /// The most recent join token that a command from the manual has printed. It replaces the placeholder `TOKEN` in
    /// later commands.
    token: String,
    /// Number of days by which libfaketime currently advances the clock of the Trireme processes.
    day: u32,
}

impl ManualRunner {
    /// Runs a block of shell commands from the manual on each machine that the block names. The `--address` flag in the
    /// commands is changed to the address of the respective machine.
    fn run_block(&mut self, block: &Block) -> Result<String> {
        let mut output = String::new();
        let first = self.rack.address(&block.machines[0])?;
        for machine in &block.machines {
            let address = self.rack.address(machine)?;
            let mut script = block.script.replace("TOKEN", &self.token);
            // The commands in the manual are written for the first machine. Substitute this machine's address only in
            // the `--address` flag. Other occurrences of the first machine's address must stay unchanged, because they
            // name the server to join.
            if address != first {
                script = script.replace(
                    &format!("--address {first}"),
                    &format!("--address {address}"),
                );
            }
            output = self.rack.run(machine, &script)?;
            let mut words = output.split_whitespace();
            if let Some(token) = words.rfind(|word| word.starts_with("tr1.")) {
                self.token = token.to_owned();
            }
        }
        Ok(output)
    }

    fn run_blocks(&mut self, blocks: &[Block]) -> Result<()> {
        blocks
            .iter()
            .try_for_each(|block| self.run_block(block).map(drop))
    }

    /// Waits until `trireme status` reports `servers` healthy servers and a ready node.
    fn wait_until_healthy(&mut self, description: &str, servers: usize) -> Result<()> {
        eventually(description, TIMEOUT, || {
            let clock = clock(self.day);
            let text = self
                .rack
                .run("s1", &format!("env {clock} trireme status --output json"))?;
            let status: Value = serde_json::from_str(&text)?;
            let all = status["servers"]
                .as_array()
                .context("status lists no servers")?;
            let healthy = all
                .iter()
                .filter(|server| server["healthy"] == true)
                .count();
            ensure!(
                healthy == servers && all.len() == servers,
                "{}",
                status["servers"]
            );
            let nodes = status["nodes"]
                .as_array()
                .context("status lists no nodes")?;
            ensure!(
                nodes.iter().any(|node| node["ready"] == true),
                "{}",
                status["nodes"]
            );
            Ok(())
        })?;
        Ok(())
    }
}

/// Returns environment variables that advance a process's clock by `days`.
fn clock(days: u32) -> String {
    format!(
        "LD_PRELOAD=/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1 FAKETIME=+{days}d FAKETIME_DONT_FAKE_MONOTONIC=1"
    )
}

/// Returns the token and the CA certificate from the service account token Secret `robot`.
fn secret(kubectl: &Kubectl) -> Result<(Value, Value)> {
    let mut object = kubectl.json(&["get", "secret", "robot"])?;
    let mut entry = |name: &str| object["data"][name].take();
    let token = entry("token");
    let ca = entry("ca.crt");
    ensure!(token.is_string() && ca.is_string(), "{object}");
    Ok((token, ca))
}

#[test]
#[ignore = "installs and upgrades the package on test machines, which takes minutes"]
fn manual_commands_work_on_packaged_install() -> Result<()> {
    let scratch = tempfile::tempdir_in(e2e::test_directory())?;
    let package = package(scratch.path())?;
    in_private_network(|| {
        let mut rack = Rack::new()?;
        for (name, address) in MACHINES {
            rack.add(name, address, &[&package])?;
        }
        let mut runner = ManualRunner {
            rack,
            token: String::new(),
            day: 0,
        };
        let result = run_manual(&mut runner);
        result.with_context(|| runner.rack.journals())
    })
}

fn run_manual(runner: &mut ManualRunner) -> Result<()> {
    let names = MACHINES.map(|(name, _)| name);
    let read = |name: &str| Page::read(name, &names);
    runner.run_blocks(&read("getting-started/installation.md")?.section("Create the cluster")?)?;
    runner.wait_until_healthy("the cluster is healthy", 3)?;
    let kubectl = "KUBECONFIG=/var/lib/trireme/server/kubeconfig";
    ensure!(
        runner
            .rack
            .run(
                "s2",
                &format!(
                    "test -s /usr/share/man/man1/trireme-server.1.gz; {kubectl} trireme status"
                )
            )?
            .contains("s3")
    );

    let certificates = read("operations/certificates.md")?;
    runner.run_blocks(&certificates.section("Check certificate expiry")?)?;
    let copy = runner
        .rack
        .run("s2", "cat /var/lib/trireme/server/kubeconfig")?;
    let old = |runner: &mut ManualRunner| {
        let script = format!("cat > old <<'END'\n{copy}\nEND\nKUBECONFIG=old trireme member list");
        runner.rack.run("s3", &script)
    };
    let scratch = tempfile::tempdir()?;
    let kubeconfig = scratch.path().join("kubeconfig");
    std::fs::write(&kubeconfig, &copy)?;
    let kubectl = Kubectl::new("1.37", &kubeconfig, scratch.path())?;
    kubectl.account_with_secret("robot")?;
    let (initial, _) = eventually("the token Secret is populated", TIMEOUT, || {
        secret(&kubectl)
    })?;
    for (step, block) in certificates.section("CA rotation")?.iter().enumerate() {
        runner.run_block(block)?;
        runner.wait_until_healthy(
            &format!("the cluster is healthy after CA rotation step {step}"),
            3,
        )?;
        if step == 0 {
            eventually("the token Secret has the new CA", TIMEOUT, || {
                let now = secret(&kubectl)?;
                ensure!(now.0 == initial.0 && now.1 != initial.1, "{now:?}");
                Ok(())
            })?;
        }
        // The kubeconfig from before the CA rotation must keep working until the last step of the rotation, and must be
        // rejected after that step.
        ensure!(
            old(runner).is_ok() == (step == 0),
            "step {step}: {:?}",
            old(runner)
        );
    }
    runner.run_blocks(&read("operations/troubleshooting.md")?.section("Full disk")?)?;
    let secrets = read("security/encryption-at-rest.md")?;
    for part in [
        "Check the encryption status",
        "Rotate the encryption key",
        "Keys in backups",
    ] {
        runner.run_blocks(&secrets.section(part)?)?;
    }
    for block in read("operations/upgrades.md")?.section("Upgrade a cluster")? {
        for machine in &block.machines {
            let one = Block {
                machines: vec![machine.clone()],
                script: block.script.clone(),
            };
            runner.run_block(&one)?;
            runner.wait_until_healthy(&format!("{machine} runs the new binary"), 3)?;
        }
    }

    check_upgrade_command(runner, &read("operations/upgrades.md")?)?;
    check_virtual_ip(runner, &read("operations/api-endpoint.md")?)?;

    // Check that Trireme's systemd services start automatically after a clean reboot and after a power failure.
    runner.rack.reboot("s1")?;
    runner.rack.cut_power("s2")?;
    runner.rack.cut_power("n1")?;
    runner.rack.power_on("n1")?;
    runner.rack.power_on("s2")?;
    runner.wait_until_healthy("all machines are back", 3)?;

    let backups = read("operations/backup-and-disaster-recovery.md")?;
    runner.run_blocks(&backups.section("Take a backup")?)?;
    recovery::check_procedures(runner, &read("operations/recovery.md")?)?;

    // Only one server was restored from the backup, so join the other two servers again. Then advance the clock past
    // the one-year certificate lifetime to test renewal.
    let machines = read("getting-started/installation.md")?.section("Create the cluster")?;
    for name in ["s2", "s3"] {
        runner.rack.replace_disk(name)?;
        runner.rack.power_on(name)?;
    }
    let token = "trireme token create --for server".to_owned();
    runner.run_block(&Block {
        machines: vec!["s1".to_owned()],
        script: token,
    })?;
    runner.run_block(&machines[1])?;
    runner.wait_until_healthy("the cluster has three servers again", 3)?;
    for day in [330, 370, 1200] {
        runner.day = day;
        for (name, _) in MACHINES {
            let restart = format!(
                "systemctl set-environment {}; systemctl restart 'trireme-*'",
                clock(day)
            );
            runner.rack.run(name, &restart)?;
        }
        runner.wait_until_healthy(
            &format!("the cluster is healthy after a restart on day {day}"),
            3,
        )?;
        let then = SystemTime::now() + Duration::from_secs(u64::from(day) * 24 * 3600);
        for (machine, path) in [("s2", "server/tls/server.pem"), ("n1", "node/tls/node.pem")] {
            eventually(
                &format!("day {day}: {machine} renews its certificate"),
                TIMEOUT,
                || {
                    let script = format!("cat /var/lib/trireme/{path}");
                    let pem = runner.rack.run(machine, &script)?;
                    let expires_at = trireme_identity::Validity::of(&pem)?.ends;
                    ensure!(
                        expires_at > then,
                        "the certificate expires at {expires_at:?}"
                    );
                    Ok(())
                },
            )?;
        }
    }
    check_purge(runner, &machines[3])
}

/// Purges the package from a running node, and installs it again with the commands in `installation`.
fn check_purge(runner: &mut ManualRunner, installation: &Block) -> Result<()> {
    const DNS_ADDRESS: &str = "169.254.20.10/32";
    const UNRELATED_ADDRESS: &str = "198.51.100.1/32";

    let wait_for_dns_address = |rack: &mut Rack| {
        eventually("the node has the DNS address", TIMEOUT, || {
            rack.run("n1", &format!("ip address show lo | grep {DNS_ADDRESS}"))
        })
    };
    let rack = &mut runner.rack;
    wait_for_dns_address(rack)?;
    rack.run("n1", &format!("ip address add {UNRELATED_ADDRESS} dev lo"))?;
    rack.run(
        "n1",
        "echo 'token: secret' > /etc/trireme/config.yaml.d/join.yaml",
    )?;

    rack.run("n1", "apt-get purge -y trireme")?;
    rack.run("n1", "test ! -e /etc/trireme")?;
    rack.run("n1", "test -s /var/lib/trireme/node/node.json")?;
    rack.run("n1", "test -s /var/lib/trireme/node/tls/node-key.pem")?;
    let addresses = rack.run("n1", "ip address show lo")?;
    ensure!(!addresses.contains(DNS_ADDRESS), "{addresses}");
    ensure!(addresses.contains(UNRELATED_ADDRESS), "{addresses}");

    runner.run_block(installation)?;
    wait_for_dns_address(&mut runner.rack)?;
    runner.wait_until_healthy("the reinstalled node is ready", 3)
}

fn check_upgrade_command(runner: &mut ManualRunner, page: &Page) -> Result<()> {
    let blocks = page.section("Drive an upgrade with one command")?;
    runner.run_block(&blocks[0])?;
    let typo = "echo 'misspelled: 1' > /etc/trireme/config.yaml";
    runner.rack.run("s2", typo)?;
    runner.rack.run(
        "s1",
        "trireme upgrade 2>&1 | grep 'nothing was restarted.*misspelled'",
    )?;
    runner.rack.run("s2", "rm /etc/trireme/config.yaml")?;

    // The node cannot start again, so the upgrade must stop there.
    let typo = "echo 'TRIREME_CONFIG_FILE=/misspelled' >> /etc/default/trireme-node";
    runner.rack.run("n1", typo)?;
    let output = runner.rack.run(
        "s1",
        "! trireme upgrade --settle-seconds 1 --timeout-seconds 20 2>&1",
    )?;
    ensure!(
        output.contains("[3/4] server/") && output.contains("stopped at node/n1"),
        "{output}"
    );
    runner.rack.run("n1", "journalctl -u trireme-node | grep -q misspelled; sed -i /misspelled/d /etc/default/trireme-node; systemctl start trireme-node")?;
    runner.wait_until_healthy("the node is back", 3)?;
    runner.rack.run("n1", &blocks[0].script)?;
    let output = runner.run_block(&blocks[1])?;
    ensure!(
        output.contains("[1/1] node/n1") && output.contains("All machines"),
        "{output}"
    );
    Ok(())
}

fn check_virtual_ip(runner: &mut ManualRunner, page: &Page) -> Result<()> {
    runner.run_blocks(&page.section("Add a virtual IP")?)?;
    let request = "curl -fsS -m 1 --cacert /var/lib/trireme/node/tls/ca.pem \
        --resolve api.example.com:6443:192.0.2.10 https://api.example.com:6443/readyz";
    // s1 announces the address. It must move both if s1 freezes and if s1 loses the other servers.
    let isolate = "nft 'add table cut; add chain cut input { type filter hook input priority 0; }; \
        add rule cut input ip saddr 192.0.2.12-192.0.2.13 drop'";
    for (fault, repair) in [
        (
            "systemctl kill --kill-whom=main -s STOP trireme-server",
            "systemctl kill --kill-whom=main -s CONT trireme-server",
        ),
        (isolate, "nft delete table cut"),
    ] {
        let own = runner.rack.run(
            "s1",
            "ip -o link show eth0 | grep -o 'ether [^ ]*' | cut -c 7-",
        )?;
        eventually("s1 serves the virtual IP", TIMEOUT, || {
            runner.rack.run(
                "n1",
                &format!("{request}; ip neigh show 192.0.2.10 | grep {own}"),
            )
        })?;
        runner.rack.run("s1", fault)?;
        eventually("another server has it", TIMEOUT, || {
            runner.rack.run(
                "n1",
                &format!("{request}; ip neigh show 192.0.2.10 | grep -v {own}"),
            )
        })?;
        runner.rack.run("s1", repair)?;
        runner.wait_until_healthy("s1 is back", 3)?;
    }
    Ok(())
}
