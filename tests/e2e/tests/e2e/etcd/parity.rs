//! Sends the same requests to Trireme and to etcd, and compares the responses.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use e2e::ChildGuard;
use etcd_workloads::pb::compare::Operand;
use etcd_workloads::pb::{self, Operation};
use etcd_workloads::{Client, put};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use trireme_testing::reserve_address;

use crate::etcd::{Fixture, has_peer};

const REQUESTS: usize = 20_000;
/// Go's sort is stable for up to twelve elements.
const KEYS: [&[u8]; 9] = [
    b"\0",
    b"a",
    b"a\0",
    b"a/1",
    b"a/2",
    b"b",
    b"k",
    b"l",
    b"\xff\xff",
];

pub fn start_etcd(fixture: &Fixture) -> Result<(ChildGuard, SocketAddr)> {
    let client = reserve_address();
    let peer = reserve_address();
    let process = fixture.spawn(
        "etcd",
        &format!(
            "etcd --listen-peer-urls http://{peer}
        --listen-client-urls https://{client} --advertise-client-urls https://{client}
        --client-cert-auth --trusted-ca-file ca.pem
        --cert-file $DATA/server-1/tls/server.pem --key-file $DATA/server-1/tls/server-key.pem"
        ),
    )?;
    fixture.wait_for(&format!(
        "curl -sf --cacert ca.pem --cert guest.pem --key guest-key.pem https://{client}/health"
    ))?;
    Ok((process, client))
}

#[test]
#[ignore = "needs the newest etcd"]
fn etcdctl_prints_the_same() -> Result<()> {
    if !has_peer("etcd") {
        return Ok(());
    }
    let fixture = Fixture::start(1, &[])?;
    let (_etcd, address) = start_etcd(&fixture)?;
    let commands = fixture.run(&format!("diff -U2 <(bash $SCRIPTS/tour.sh https://{address}) <(bash $SCRIPTS/tour.sh $FIRST | tee tour)
        grep -c '^[$] \\|^POST' tour"))?;
    println!("{commands} commands have the same output");
    fixture
        .run("grep -q 'Authentication Enabled' tour")
        .map(drop)
}

#[tokio::test]
#[ignore = "needs the newest etcd"]
async fn etcd_restores_a_snapshot() -> Result<()> {
    if !has_peer("etcd") {
        return Ok(());
    }
    let fixture = Fixture::start(1, &[])?;
    let client = fixture.client(fixture.addresses[0])?;
    client
        .grant(pb::LeaseGrantRequest { id: 7, ttl: 600 })
        .await?;
    for number in 0..3000 {
        client
            .put(pb::PutRequest {
                lease: number as i64 % 2 * 7,
                ..put(format!("{}", number % 2500), "v".repeat(number * 3))
            })
            .await?;
    }
    fixture.run("etcdctl del 1; etcdctl user add root:secret; etcdctl auth enable
        ETCDCTL_ENDPOINTS=$FIRST etcdctl --user root:secret snapshot save saved; etcdutl snapshot status saved; etcdutl snapshot restore saved --data-dir default.etcd")?;
    let (_etcd, address) = start_etcd(&fixture)?;
    let dump = "export ETCDCTL_USER=root:secret; etcdctl get '' --prefix -w json | jq -c '[.header.revision, .kvs]' | sha256sum
        etcdctl lease revoke 7; etcdctl del 2 --prefix; etcdctl auth status";
    assert_eq!(
        fixture.run(dump)?,
        fixture.run(&format!("ETCDCTL_ENDPOINTS=https://{address}; {dump}"))?
    );
    Ok(())
}

pub struct Generator {
    random: ChaCha8Rng,
    revision: i64,
}

impl Generator {
    pub fn new(seed: u64) -> Generator {
        Generator {
            random: ChaCha8Rng::seed_from_u64(seed),
            revision: 1,
        }
    }

    /// Sends generated writes, some of which are rejected. Returns the revision after them.
    pub async fn write(&mut self, client: &Client, count: usize) -> Result<i64> {
        for _ in 0..count {
            let id = self.lease();
            let header = match self.below(20) {
                0..2 => client
                    .grant(pb::LeaseGrantRequest { id, ttl: 3600 })
                    .await
                    .map(|response| response.header),
                2 => client
                    .revoke(pb::LeaseId { id })
                    .await
                    .map(|response| response.header),
                3..10 => client.put(self.put()).await.map(|response| response.header),
                _ => client
                    .txn(self.txn(0))
                    .await
                    .map(|response| response.header),
            };
            if let Ok(header) = header {
                self.revision = header.context("no header")?.revision;
            }
        }
        Ok(self.revision)
    }

    fn one_in(&mut self, count: u32) -> bool {
        self.random.random_ratio(1, count)
    }

    fn below(&mut self, limit: i32) -> i32 {
        self.random.random_range(0..limit)
    }

    fn key(&mut self) -> &'static [u8] {
        if self.one_in(200) {
            b""
        } else {
            KEYS[self.below(KEYS.len() as i32) as usize]
        }
    }

    fn end(&mut self) -> &'static [u8] {
        [b"", b"\0".as_slice(), self.key()][self.below(3) as usize]
    }

    fn revision(&mut self, one_in: u32) -> i64 {
        if self.one_in(one_in) {
            (self.revision + 1 - i64::from(self.below(20))).max(0)
        } else {
            0
        }
    }

    fn lease(&mut self) -> i64 {
        [-1, 1, 2, i64::MAX][self.below(4) as usize]
    }

    fn range(&mut self) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.key().into(),
            range_end: self.end().into(),
            limit: (self.below(5) - 1).into(),
            revision: self.revision(3),
            sort_order: self.below(3),
            sort_target: self.below(5),
            serializable: self.one_in(4),
            keys_only: self.one_in(4),
            count_only: self.one_in(8),
            min_mod_revision: self.revision(8),
            max_mod_revision: self.revision(8),
            min_create_revision: self.revision(8),
            max_create_revision: self.revision(8),
        }
    }

    fn put(&mut self) -> pb::PutRequest {
        pb::PutRequest {
            lease: if self.one_in(4) { self.lease() } else { 0 },
            prev_kv: self.one_in(2),
            ignore_value: self.one_in(20),
            ignore_lease: self.one_in(20),
            ..put(self.key(), self.end())
        }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        pb::DeleteRangeRequest {
            key: self.key().into(),
            range_end: self.end().into(),
            prev_kv: self.one_in(2),
        }
    }

    fn compare(&mut self) -> pb::Compare {
        let operand = match self.below(5) {
            0 => Operand::Version(self.below(3).into()),
            1 => Operand::CreateRevision(self.revision(2)),
            2 => Operand::ModRevision(self.revision(2)),
            3 => Operand::Value(self.end().into()),
            _ => Operand::Lease(self.lease()),
        };
        pb::Compare {
            result: self.below(4),
            range_end: self.end().into(),
            ..pb::Compare::equals(self.key().into(), operand)
        }
    }

    /// Avoids the two cases in which etcd overlooks that a key is both put and deleted: a range without an end, and a delete in a
    /// nested transaction after another one.
    fn txn(&mut self, depth: u32) -> pb::TxnRequest {
        let mut branch = || {
            let nested_at = if depth < 2 { self.below(6) } else { -1 };
            (0..self.below(4))
                .map(|index| {
                    match self.below(5) {
                        _ if index == nested_at => Operation::RequestTxn(self.txn(depth + 1)),
                        0 => {
                            let mut delete = self.delete();
                            if delete.range_end <= delete.key {
                                delete.range_end.clear();
                            }
                            Operation::RequestDeleteRange(delete)
                        }
                        1 | 2 => Operation::RequestPut(self.put()),
                        _ => Operation::RequestRange(self.range()),
                    }
                    .into()
                })
                .collect()
        };
        pb::TxnRequest {
            success: branch(),
            failure: branch(),
            compare: (0..self.below(3)).map(|_| self.compare()).collect(),
        }
    }
}

/// Returns the events of all keys from one revision to another, or the compacted revision.
pub async fn history(
    client: &Client,
    start_revision: i64,
    last: i64,
) -> Result<Result<Vec<pb::Event>, i64>> {
    let mut responses = client
        .watch(pb::WatchCreateRequest {
            range_end: "\0".into(),
            start_revision,
            prev_kv: true,
            ..Default::default()
        })
        .await?;
    let mut events = Vec::<pb::Event>::new();
    while events
        .last()
        .and_then(|it| it.kv.as_ref())
        .is_none_or(|it| it.mod_revision < last)
    {
        let response = tokio::time::timeout(crate::etcd::TIMEOUT, responses.message())
            .await??
            .context("the watch has ended")?;
        if response.canceled {
            return Ok(Err(response.compact_revision));
        }
        events.extend(response.events);
    }
    Ok(Ok(events))
}

#[tokio::test]
#[ignore = "needs the newest etcd"]
async fn generated_requests_get_the_same_responses() -> Result<()> {
    if !has_peer("etcd") {
        return Ok(());
    }
    let fixture = Fixture::start(3, &[])?;
    let (_etcd, address) = start_etcd(&fixture)?;
    let ours = fixture.client(fixture.addresses[1])?;
    let theirs = fixture.client(address)?;
    let seed = std::env::var("FIRST_SEED").map_or_else(|_| Ok(rand::random()), |it| it.parse())?;
    let mut generator = Generator::new(seed);
    let mut errors = 0;
    macro_rules! compare {
        ($method:ident, $request:expr) => {{
            let request = $request;
            let both = tokio::join!(
                ours.$method(request.clone()),
                theirs.$method(request.clone())
            );
            let [ours, theirs] = [both.0, both.1].map(|result| match result {
                Ok(mut response) => Ok((response.header.take().unwrap().revision, response)),
                Err(error) => Err((
                    error.code(),
                    error.message().to_owned(),
                    std::error::Error::source(&error).map(|it| format!("{it:?}")),
                )),
            });
            assert_eq!(ours, theirs, "FIRST_SEED={seed}: {request:?}");
            match ours {
                Ok((revision, _)) => generator.revision = revision,
                Err(_) => errors += 1,
            }
        }};
    }
    compare!(put, put("a", ""));
    for _ in 0..REQUESTS {
        match generator.below(100) {
            0..25 => compare!(put, generator.put()),
            25..55 => compare!(range, generator.range()),
            55..59 => compare!(delete, generator.delete()),
            59..90 => compare!(txn, generator.txn(0)),
            90..94 => compare!(
                grant,
                pb::LeaseGrantRequest {
                    id: generator.lease(),
                    ttl: 3600
                }
            ),
            94 => compare!(
                renew,
                pb::LeaseId {
                    id: generator.lease()
                }
            ),
            95..97 => compare!(
                revoke,
                pb::LeaseId {
                    id: generator.lease()
                }
            ),
            97..99 => compare!(
                compact,
                pb::CompactionRequest {
                    revision: generator.revision(1).max(1),
                    physical: true
                }
            ),
            _ => {
                let start = generator.revision(1).clamp(1, generator.revision);
                let last = generator.revision;
                assert_eq!(
                    history(&ours, start, last).await?,
                    history(&theirs, start, last).await?,
                    "FIRST_SEED={seed}"
                );
            }
        }
    }

    println!(
        "{REQUESTS} responses are the same; {errors} are errors; the revision is {}",
        generator.revision
    );
    assert!(errors < REQUESTS / 2);
    Ok(())
}
