//! Chaos experiments and `trireme chaos run` on a real cluster.

mod admission;
mod experiments;
mod measure;
mod scenarios;
mod schedule;
mod stories;
mod traffic;

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cluster::trireme;
use e2e::{Cluster, Kubectl, eventually};

const TIMEOUT: Duration = Duration::from_secs(90);

struct Fixture {
    cluster: Cluster,
    kubectl: Kubectl,
}

impl Fixture {
    fn run(test: fn(&Fixture) -> Result<()>) -> Result<()> {
        let cluster = Cluster::up(&["--servers", "1", "--nodes", "2", "--no-sample"])?;
        let fixture = Fixture {
            kubectl: cluster.kubectl("1.37")?,
            cluster,
        };
        test(&fixture)?;
        fixture.cluster.down()
    }

    fn kubectl(&self, arguments: &str) -> Result<String> {
        self.kubectl.ok(&arguments.split(' ').collect::<Vec<_>>())
    }

    /// Waits until the output of a kubectl command contains `expected`.
    fn wait_for(&self, arguments: &str, expected: &str) -> Result<()> {
        eventually(arguments, TIMEOUT, || {
            contains(&self.kubectl(arguments)?, expected)
        })
        .map(drop)
    }

    fn command(&self, arguments: &str) -> Result<Command> {
        let mut command = Command::new(trireme()?);
        command
            .args(arguments.split(' '))
            .env("KUBECONFIG", self.kubectl.kubeconfig())
            .current_dir(self.cluster.scratch());
        Ok(command)
    }

    fn trireme(&self, arguments: &str) -> Result<String> {
        let output = self.command(arguments)?.output()?;
        ensure!(output.status.success(), "trireme {arguments}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

fn contains(text: &str, expected: &str) -> Result<()> {
    ensure!(text.contains(expected), "expected {expected:?} in {text:?}");
    Ok(())
}

#[test]
fn experiments_are_confined_take_effect_and_end() -> Result<()> {
    Fixture::run(|fixture| {
        experiments::check_all(fixture)?;
        scenarios::a_guard_aborts_the_run(fixture)
    })
}

#[test]
#[ignore = "takes four minutes, and needs an idle machine"]
fn live_runs_of_the_examples_agree_with_their_predictions() -> Result<()> {
    Fixture::run(scenarios::examples)
}
