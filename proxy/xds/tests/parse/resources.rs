//! Tests for parsing resources of any type, including malformed ones.

use proptest::prelude::*;
use trireme_proxy_xds::pb::envoy::config::cluster::v3 as cluster;
use trireme_proxy_xds::pb::envoy::config::listener::v3 as listener;
use trireme_proxy_xds::pb::google::protobuf::Any;
use trireme_proxy_xds::{Kind, pack, parse};

use crate::clusters::eds_cluster;
use crate::fixtures::{address, seconds};
use crate::listeners::{chain, manager, rds};
use crate::routes::{configuration, split};

#[test]
fn resource_is_dispatched_by_type_url() {
    let read = parse::resource(&pack(&eds_cluster())).expect("valid");
    assert_eq!(&**read.name(), "outbound|80||reviews");
    let unknown = parse::resource(&Any {
        type_url: "type.googleapis.com/x".into(),
        value: vec![],
    });
    assert_eq!(
        unknown.expect_err("should be rejected").to_string(),
        "unknown resource type \"type.googleapis.com/x\""
    );
    let nameless = parse::cluster(&cluster::Cluster::default());
    assert_eq!(
        nameless.expect_err("should be rejected").to_string(),
        "CDS \"\": name: must not be empty"
    );
    assert!(
        parse::IGNORED
            .iter()
            .all(|(field, reason)| !field.is_empty() && !reason.is_empty())
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// Arbitrary bytes are either parsed or rejected, without a panic.
    #[test]
    fn random_bytes_do_not_panic(kind in 0..5_usize, bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let any = Any { type_url: Kind::ALL[kind].type_url().into(), value: bytes };
        let _ = parse::resource(&any);
    }

    /// Mutates one byte of a valid message, which exercises more of the parser than random bytes do.
    #[test]
    fn mutated_messages_do_not_panic(at in any::<prop::sample::Index>(), byte in any::<u8>(), which in 0..3_usize) {
        let mut any = match which {
            0 => pack(&eds_cluster()),
            1 => pack(&configuration(vec![split(|action| action.timeout = seconds(1))])),
            _ => pack(&listener::Listener {
                name: "l".into(),
                address: address("0.0.0.0", 80),
                filter_chains: vec![chain(pack(&manager(rds("80"))), 80)],
                ..listener::Listener::default()
            }),
        };
        let index = at.index(any.value.len());
        any.value[index] = byte;
        let _ = parse::resource(&any);
    }
}
