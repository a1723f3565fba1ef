//! Tests of concurrent container starts and of start latency.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Semaphore;

use crate::cases;
use crate::fixture::Fixture;

cases![concurrent_starts_succeed, start_latency];

const CONTAINERS: usize = 200;

async fn concurrent_starts_succeed() {
    let fixture = Arc::new(Fixture::new().await);
    let before = std::env::current_dir().expect("directory");
    let permits = Arc::new(Semaphore::new(8));
    let mut tasks = Vec::new();
    for number in 0..CONTAINERS {
        let fixture = fixture.clone();
        let permits = permits.clone();
        tasks.push(tokio::spawn(async move {
            let _permit = permits.acquire().await.expect("permit");
            let id = format!("p{number}");
            let spec = fixture.spec(&id, &format!("echo {number}; exit {}", number % 50));
            let (code, text) = fixture.run(&spec).await;
            assert_eq!(
                (code, text),
                ((number % 50) as i32, vec![number.to_string()])
            );
            fixture.runtime.delete(&id).await.expect("delete");
        }));
    }

    let mut failed = 0;
    for task in tasks {
        if task.await.is_err() {
            failed += 1;
        }
    }

    println!("    {failed} of {CONTAINERS} failed, 8 at a time");
    assert_eq!(failed, 0);
    assert_eq!(std::env::current_dir().expect("directory"), before);
    let fixture = Arc::into_inner(fixture).expect("no other references to the fixture");
    fixture.finish().await;
}

async fn start_latency() {
    let fixture = Fixture::new().await;
    let mut times_ms = Vec::new();
    for number in 0..30 {
        let id = format!("t{number}");
        let spec = fixture.spec_in(fixture.sandbox(), &id, &["/bin/sleep", "1000"]);
        let started = Instant::now();
        fixture
            .runtime
            .create_and_start(&spec)
            .await
            .expect("start");
        times_ms.push(started.elapsed().as_secs_f64() * 1000.0);
        fixture.runtime.delete(&id).await.expect("delete");
    }
    times_ms.sort_by(f64::total_cmp);
    println!(
        "    create -> running: median {:.1} ms, worst {:.1} ms of 30",
        times_ms[15], times_ms[29]
    );
    fixture.finish().await;
}
