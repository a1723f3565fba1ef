//! Tests of HTTP/2 flow control between calls that share a connection.

use std::time::Duration;

use trireme_client::{WatchEvent, WatchOptions};
use trireme_model::kinds;

use crate::support::FakeCluster;

/// A generous timeout whose only purpose is to stop a test that hangs.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn unread_watches_do_not_block_other_watches() {
    const WATCHES: usize = 8;
    /// Number of objects. At 100 kB per object, every watch has more data to deliver than fits in its HTTP/2 stream
    /// window.
    const OBJECTS: usize = 15;

    let cluster = FakeCluster::start(1);
    cluster.change(|store| {
        for number in 0..OBJECTS {
            store.put(&format!("o{number}"), "u", &"x".repeat(100_000));
        }
    });
    let client = cluster.client();
    let options = WatchOptions {
        resource_version: "0".to_owned(),
        ..WatchOptions::default()
    };
    let reading = async {
        let mut watches = Vec::new();
        for _ in 0..WATCHES {
            watches.push(client.watch(kinds::CONFIG_MAP, &options).await.unwrap());
        }
        // Read the newest watch first, while all older watches are stalled. No watch may lose an event.
        for watch in watches.iter_mut().rev() {
            for _ in 0..OBJECTS {
                assert!(matches!(watch.next().await, Some(Ok(WatchEvent::Added(_)))));
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, reading).await.unwrap();
}
