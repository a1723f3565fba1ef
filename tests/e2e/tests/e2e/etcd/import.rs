//! `trireme etcd import`, and clusters that include servers of release 0.2.0.

use anyhow::Result;
use e2e::{Cluster, release};
use etcd_workloads::{get, pb, put};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::etcd::isolation::{attach, fill_lease};
use crate::etcd::parity::{Generator, history, start_etcd};
use crate::etcd::{CURL, Fixture, RESTRICT_GUEST, has_peer};

const IMPORT: &str = "trireme etcd import";

/// Sends the first steps of an import, as a client that is then killed does.
fn interrupt_an_import(fixture: &Fixture) -> Result<()> {
    fixture.run("field() { kubectl config view --raw -o jsonpath={.users[0].user.client-$1-data} | base64 -d; }
        field certificate > admin.pem; field key > admin-key.pem")?;
    let id: u32 = rand::random();
    let kv = json!({"key": "YQ==", "create_revision": 2, "mod_revision": 2, "version": 1});
    for step in [
        json!({"id": id, "begin": {"condition": "ALWAYS", "revision": 9}}),
        json!({"id": id, "sequence": 1, "clear": {}}),
        json!({"id": id, "sequence": 2, "load": {"events": [{"kv": kv}]}}),
    ] {
        let request = format!("{CURL} $FIRST/v3/trireme/import -d '{step}'");
        fixture.fails(&request, "system:masters")?;
        fixture.run(&format!("{request} --cert admin.pem --key admin-key.pem"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_import_exposes_nothing_and_can_be_repeated() -> Result<()> {
    let fixture = Fixture::start(1, &[])?;
    fixture.run("etcdctl put kept 1 --lease $(etcdctl lease grant 900 | cut -d ' ' -f 2); etcdctl snapshot save snapshot
        head -c 9000 snapshot > truncated; sed s/kept/kelp/ snapshot > damaged")?;
    let read_all = "etcdctl get '' --prefix -w fields | grep -v RaftTerm";
    let original = fixture.run(read_all)?;
    for (arguments, message) in [
        ("snapshot", "already has data"),
        ("truncated --replace", "truncated or damaged"),
        ("damaged --replace", "checksum"),
        ("ca.pem --replace", "not an etcd snapshot"),
        ("--abort", "no import is in progress"),
    ] {
        fixture.fails(&format!("{IMPORT} {arguments}"), message)?;
    }
    assert_eq!(fixture.run(read_all)?, original);

    let client = fixture.client(fixture.addresses[0])?;
    let mut watch = client
        .watch(pb::WatchCreateRequest {
            key: "a".into(),
            ..Default::default()
        })
        .await?;
    interrupt_an_import(&fixture)?;
    assert!(
        tokio::time::timeout(crate::etcd::TIMEOUT, watch.message())
            .await?
            .is_err()
    );
    fixture
        .cluster
        .replace("server-1", &e2e::cluster::trireme()?, Signal::SIGKILL)?;
    fixture.wait_for(&format!(
        "{CURL} $FIRST/livez; kubectl create configmap unaffected"
    ))?;
    for path in [
        "v3/kv/range",
        "v3/kv/put",
        "v3/watch",
        "v3/maintenance/snapshot",
    ] {
        let request = json!({"key": "YQ==", "serializable": true});
        fixture.fails(
            &format!("{CURL} $FIRST/{path} -d '{request}'"),
            "was interrupted",
        )?;
    }
    fixture.fails(&format!("{CURL} $FIRST/readyz"), "was interrupted")?;

    fixture.run(&format!("{IMPORT} snapshot"))?;
    assert_eq!(fixture.run(read_all)?, original);

    interrupt_an_import(&fixture)?;
    fixture.run(&format!("{IMPORT} --abort"))?;
    assert_eq!(fixture.run("etcdctl get '' --prefix")?, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the newest etcd"]
async fn imported_snapshots_give_the_same_responses_as_etcd() -> Result<()> {
    if !has_peer("etcd") {
        return Ok(());
    }
    let fixture = Fixture::start(3, &[])?;
    let (_etcd, address) = start_etcd(&fixture)?;
    let ours = fixture.client(fixture.addresses[1])?;
    let theirs = fixture.client(address)?;
    let on_etcd = format!("ETCDCTL_ENDPOINTS=https://{address}");
    let mut generator = Generator::new(1);

    let mut oldest = 1;
    let mut compared = 0;
    for _ in 0..8 {
        let latest = generator.write(&theirs, 300).await?;
        let output = fixture.run(&format!(
            "{on_etcd} etcdctl snapshot save snapshot; {IMPORT} snapshot --replace 2>&1"
        ))?;
        assert!(!output.contains("warning"), "{output}");
        for revision in oldest - 1..=latest + 1 {
            let request = pb::RangeRequest {
                range_end: "\0".into(),
                revision,
                ..get("\0")
            };
            let both = [
                ours.range(request.clone()).await,
                theirs.range(request).await,
            ];
            let [ours, theirs] = both.map(|result| {
                result
                    .map(|response| response.kvs)
                    .map_err(|error| error.message().to_owned())
            });
            assert_eq!(ours, theirs, "revision {revision}");
            compared += 1;
        }
        assert_eq!(
            history(&ours, oldest, latest).await?,
            history(&theirs, oldest, latest).await?
        );

        oldest = latest - 20;
        theirs
            .compact(pb::CompactionRequest {
                revision: oldest,
                physical: true,
            })
            .await?;
    }
    println!("{compared} revisions are the same");

    fill_lease(&theirs).await?;
    theirs.put(put("large", vec![b'v'; 1535 << 10])).await?;
    fixture.run(&format!("{on_etcd}; {RESTRICT_GUEST}; etcdctl --user root:secret snapshot save snapshot; {IMPORT} snapshot --replace"))?;
    let describe = "export ETCDCTL_USER=guest:secret
        etcdctl get a z | sha256sum; (! etcdctl get zone) |& grep ^Error; ETCDCTL_USER=root:secret
        etcdctl auth status; etcdctl user list; etcdctl user get guest --detail; etcdctl role list
        for lease in $(etcdctl lease list | tail -n +2 | sort); do
            etcdctl lease timetolive $lease | cut -d , -f 1; etcdctl lease revoke $lease
            etcdctl get '' --prefix --count-only -w fields | grep -E 'Revision|Count'
        done";
    assert_eq!(
        fixture.run(describe)?,
        fixture.run(&format!("{on_etcd}; {describe}"))?
    );
    Ok(())
}

/// Compares the keys, leases, users, roles and sizes of all servers.
fn assert_replicas_agree(fixture: &Fixture) -> Result<()> {
    let digests = fixture.wait_for(
        "for ETCDCTL_ENDPOINTS in ${ETCDCTL_ENDPOINTS//,/ }; do
            etcdctl --user root:secret snapshot save snapshot > /dev/null
            etcdctl endpoint status -w fields | grep DBSize | cat - snapshot | sha256sum
        done | uniq",
    )?;
    assert_eq!(digests.lines().count(), 1, "{digests}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts servers many times"]
async fn release_0_2_0_can_share_a_cluster_until_the_upgrade_is_finalized() -> Result<()> {
    let scratch = tempfile::tempdir_in(e2e::test_directory())?;
    let Some(older) = release::program(
        release::THIRD,
        scratch.path(),
        "the etcd API with release 0.2.0",
    )?
    else {
        return Ok(());
    };
    let newer = e2e::cluster::trireme()?;
    let mut cluster = Cluster::unstarted(scratch).with_environment(&[
        ("TRIREME_ETCD_PORT", "2379"),
        ("TRIREME_RAISE_SECONDS", "1"),
    ]);
    cluster.start_with_binary(&older, &["--servers", "3", "--nodes", "0", "--no-sample"])?;
    let fixture = Fixture::of(cluster, 3)?;
    let install = |server, program| {
        fixture.cluster.replace(server, program, Signal::SIGTERM)?;
        fixture.wait_for(&format!(
            "for url in ${{ETCDCTL_ENDPOINTS//,/ }}; do {CURL} $url/health; done"
        ))
    };

    install("server-1", &newer)?;
    let on_newer = fixture.client(fixture.addresses[0])?;
    let on_older = fixture.client(fixture.addresses[1])?;
    let mut generator = Generator::new(2);
    for next_step in [RESTRICT_GUEST, "true"] {
        generator.write(&on_older, 250).await?;
        generator.write(&on_newer, 250).await?;
        fixture.run(next_step)?;
    }
    fill_lease(&on_newer).await?;
    // Both releases must find the cost limit at the same transaction size.
    attach(&on_older, 0..24).await?;
    assert!(
        attach(&on_older, 0..25)
            .await
            .unwrap_err()
            .message()
            .contains("split the range")
    );
    assert_replicas_agree(&fixture)?;

    let import = |server| format!("{IMPORT} snapshot --replace --data $DATA/{server}");
    fixture.fails(&import("server-1"), "cluster version 4")?;
    install("server-1", &older)?;
    assert_replicas_agree(&fixture)?;

    for server in ["server-1", "server-2", "server-3"] {
        install(server, &newer)?;
    }
    fixture.wait_for("trireme status --data $DATA | grep -xE 'Cluster version [4-9]'")?;
    generator.write(&on_newer, 250).await?;
    let follower = if fixture.cluster.leader()? == "server-1" {
        "server-2"
    } else {
        "server-1"
    };
    fixture.run(&import(follower))?;
    assert_replicas_agree(&fixture)?;

    fixture.cluster.stop_machine("server-1", Signal::SIGTERM)?;
    let start_older = format!(
        "timeout 60 unshare --net {} server --data $DATA/server-1 --name server-1",
        older.display()
    );
    fixture.fails(&start_older, "newer release")
}
