//! Fuzz properties for the proxy's protocol detection and xDS parsing.

use trireme_proxy::client_hello::{MAX_BYTES, PeekResult, peek};
use trireme_proxy::detect::{Detected, http, is_tls};
use trireme_proxy::xds::ResourceStore;
use trireme_proxy_core::Nanos;
use trireme_proxy_core::config::Snapshot;
use trireme_proxy_core::upstream::LiveConfig;
use trireme_proxy_xds::pb::google::protobuf::Any;
use trireme_proxy_xds::{Kind, parse};

/// ClientHello inspection must reach a result within `MAX_BYTES` of input. Once a prefix of the input gives a result,
/// more input must not change that result.
pub fn client_hello(bytes: &[u8]) {
    let result = peek(bytes);
    assert!(result != PeekResult::Incomplete || bytes.len() < MAX_BYTES);
    // Test only two prefixes of the input, because testing every prefix would take quadratic time.
    for cut in [bytes.len() / 2, bytes.len().saturating_sub(1)] {
        let early = peek(&bytes[..cut]);
        assert!(early == PeekResult::Incomplete || early == result);
    }
}

/// Fuzzes the proxy's detection of HTTP and TLS from the first bytes of a connection. Once a prefix of the input gives
/// a definite result, the whole input must give the same result.
pub fn detect(bytes: &[u8]) {
    for detector in [http, is_tls] {
        let whole = detector(bytes);
        for cut in 0..bytes.len() {
            let early = detector(&bytes[..cut]);
            assert!(early == Detected::Undecided || early == whole);
        }
    }
}

/// Fuzzes the proxy's xDS parser. If the input parses as a resource, applying it to the proxy's configuration must not
/// panic. The first byte of the input selects the resource type.
pub fn xds(bytes: &[u8]) {
    const KINDS: [Kind; 5] = [
        Kind::Cluster,
        Kind::Endpoint,
        Kind::Listener,
        Kind::Route,
        Kind::Secret,
    ];
    let Some((kind, value)) = bytes.split_first() else {
        return;
    };
    let kind = KINDS[usize::from(*kind) % KINDS.len()];
    let any = Any {
        type_url: kind.type_url().to_owned(),
        value: value.to_vec(),
    };
    let Ok(parsed) = parse::resource(&any) else {
        return;
    };
    let mut store = ResourceStore::default();
    store.put(parsed);
    let snapshot = Snapshot::default().with(&store.update(&Snapshot::default()));
    let live = LiveConfig::default().update(snapshot.clone(), Nanos(0));
    // Apply the configuration a second time, as happens when the resource is updated.
    let _ = live.update(snapshot, Nanos(1));
}
