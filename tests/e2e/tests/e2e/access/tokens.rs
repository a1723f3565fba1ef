//! Join tokens that were revoked.

use anyhow::{Result, ensure};
use e2e::eventually;

use super::rig::with_rig;
use super::{TIMEOUT, expect_error, shell};

#[test]
fn revoked_token_does_not_return_with_another_leader() -> Result<()> {
    with_rig(|rig| {
        rig.start(1, &["--bootstrap"])?;
        let used = rig.join(2, "server")?;
        rig.join(3, "server")?;
        ensure!(rig.run(2, &["token"])?.trim() == used);
        for line in rig.run(1, &["token", "list"])?.lines().skip(1) {
            let name = line.split(' ').next().unwrap_or_default();
            rig.run(1, &["token", "revoke", name])?;
        }
        for server in [1, 2] {
            expect_error(rig.run(server, &["token"]), "was revoked")?;
        }

        rig.kill(1);
        eventually("another server runs the controllers", TIMEOUT, || {
            let kubectl = rig.kubectl(2)?;
            kubectl.apply("{apiVersion: v1, kind: Namespace, metadata: {name: later}}")?;
            kubectl.ok(&["get", "serviceaccount", "default", "-n", "later"])
        })?;
        rig.start(1, &[])?;
        rig.spawn_with_token(4, "server", &used)?;
        rig.wait_for_exit(4, "was revoked")
    })
}

#[test]
fn token_that_an_earlier_release_published_again_is_revoked() -> Result<()> {
    with_rig(|rig| {
        rig.start(1, &["--bootstrap"])?;
        let kubectl = rig.kubectl(1)?;
        let get = [
            "get",
            "secret",
            "join-token",
            "-n",
            "kube-system",
            "-o",
            "json",
        ];
        let (original, _) = eventually("the token is published", TIMEOUT, || kubectl.ok(&get))?;

        // The server tells the two tokens apart by their age.
        shell(rig.scratch(), "sleep 12")?;
        rig.start(1, &[])?;
        rig.run(1, &["token", "revoke", "join-token"])?;
        let created = kubectl.with_input(&["create", "-f", "-"], &original)?;
        ensure!(created.status.success(), "{created:?}");

        rig.start(1, &[])?;
        eventually("the token is revoked", TIMEOUT, || {
            ensure!(rig.log(1).contains("had published again"));
            kubectl.fails(&get)
        })?;
        Ok(())
    })
}
