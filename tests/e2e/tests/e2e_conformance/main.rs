//! Tests of the Kubernetes conformance requirements that were added between 1.28 and 1.36. There is one case for each
//! upstream conformance test that is new since 1.28 or is known to have changed. Each case has the same title as its
//! upstream test.
//!
//! Requests use the same encodings as client-go: protobuf for built-in kinds and JSON for all others. All cases share
//! one cluster and run concurrently, each in its own namespace. Set `TRIREME_CASES=text` to run only the cases whose
//! titles contain that text.

mod accounts;
mod context;
mod devices;
mod discovery;
mod jobs;
mod lifecycles;
mod lists;
mod network;
mod objects;
mod operations;
mod pods;
mod policies;
mod resizes;
mod storage;
mod traffic;
mod webhooks;
mod wire;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Registry, Rest};

use context::CaseContext;
use wire::ApiConnection;

const TIMEOUT: Duration = Duration::from_secs(180);
/// Number of cases that run concurrently. The cases spend most of their time waiting, but running more of them would
/// leave too little CPU for node heartbeats.
const CONCURRENCY: usize = 16;

/// A conformance test case: the title of the upstream Kubernetes test, and the function that implements it here.
type Case = (&'static str, fn(&CaseContext) -> Result<()>);

#[test]
fn conformance_since_1_28() -> Result<()> {
    // Start the slowest cases first.
    let areas = [
        jobs::CASES,
        resizes::CASES,
        pods::CASES,
        traffic::CASES,
        network::CASES,
        lists::CASES,
        accounts::CASES,
        lifecycles::CASES,
        policies::CASES,
        webhooks::CASES,
        operations::CASES,
        discovery::CASES,
        storage::CASES,
        devices::CASES,
    ];
    run(&areas.concat(), &[])
}

#[test]
#[ignore = "waits for history compaction and for 500 sequential writes"]
fn slow_conformance_since_1_28() -> Result<()> {
    let areas = [pods::LONG_CASES, lists::LONG_CASES];
    run(&areas.concat(), &[("TRIREME_HISTORY_SECONDS", "30")])
}

fn run(cases: &[Case], environment: &[(&str, &str)]) -> Result<()> {
    let registry = Registry::start(66, None)?;
    let image = registry.push_busybox("busybox", "v1", None)?;
    let other_image = registry.push_busybox("busybox", "v2", None)?;
    let mirror = format!(
        "mirrors:\n  \"{0}\":\n    endpoint: [\"http://{0}\"]\n",
        registry.host()
    );
    let registries = registry.scratch_file("registries.yaml", &mirror)?;
    let registries = registries.to_str().context("path is not valid UTF-8")?;
    let size = [
        "--servers",
        "1",
        "--nodes",
        "2",
        "--no-sample",
        "--registries",
        registries,
    ];

    let cluster = Cluster::up_with(&size, environment)?;
    let rest = Rest::of_kubeconfig(&cluster.data().join("kubeconfig"), cluster.scratch())?;
    let filter = std::env::var("TRIREME_CASES").unwrap_or_default();
    let cases: Vec<&Case> = cases.iter().filter(|it| it.0.contains(&filter)).collect();
    let next_case = AtomicUsize::new(0);
    let passed = AtomicUsize::new(0);
    let run_case = |number: usize, case: &Case| {
        let context = CaseContext {
            wire: ApiConnection::new(&rest)?,
            cluster: &cluster,
            namespace: format!("case-{number}"),
            image: &image,
            other_image: &other_image,
        };
        context.open()?;
        case.1(&context)?;
        context
            .cluster_scoped("v1", "Namespace")
            .delete(&context.namespace)
            .map(drop)
            .or_else(|error| {
                // If deleting the namespace fails, check whether it is already gone, because the test case may have
                // deleted it.
                context
                    .cluster_scoped("v1", "Namespace")
                    .expect_not_found(&context.namespace)
                    .context(error)
            })
    };

    let work = || {
        loop {
            let number = next_case.fetch_add(1, Ordering::Relaxed);
            let begin = Instant::now();
            let Some(case) = cases.get(number) else {
                return;
            };
            match run_case(number, case) {
                Ok(()) => {
                    passed.fetch_add(1, Ordering::Relaxed);
                    println!("passed {:5.1} s  {}", begin.elapsed().as_secs_f64(), case.0);
                }
                Err(error) => println!("FAILED {}: {error:#}", case.0),
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENCY {
            scope.spawn(work);
        }
    });

    let passed = passed.into_inner();
    let all = cases.len();
    println!("{passed} of {all} cases passed");
    ensure!(
        passed == all,
        "{}\n{} cases FAILED, see above",
        cluster.logs(),
        all - passed
    );
    cluster.down()
}
