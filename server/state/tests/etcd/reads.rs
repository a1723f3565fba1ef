//! The ways to build a large response give the same result as the way to build a small one.

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message;
use trireme_state::MemoryView;
use trireme_state::etcd::pb::json::{ChunkedJson, write_message};
use trireme_state::etcd::pb::{self, Operation, Outcome, Request};
use trireme_state::etcd::{self, Error, Space, Store};

use crate::{request, run};

fn range() -> impl Strategy<Value = pb::RangeRequest> {
    (0..5_i64, 0..3, 0..10_i64, any::<bool>()).prop_map(
        |(limit, sort_order, min_mod_revision, keys_only)| pb::RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            limit,
            sort_order,
            min_mod_revision,
            keys_only,
            ..Default::default()
        },
    )
}

/// Runs a read with exactly its measured size as the limit, after checking that a lower limit rejects it.
fn read_measured(view: &MemoryView, request: Request) -> Bytes {
    let space = Space::new(view);
    let new_store = || Store::for_reads(&space, etcd::state(view).unwrap()).unwrap();
    let bytes = new_store().measure_response(&request).unwrap();
    let command = pb::Command {
        request: Some(request),
        ..Default::default()
    };
    let execute = |limit| {
        let mut store = new_store();
        store.expect_response(limit);
        store.execute(&command)
    };
    if bytes > 0 {
        assert_eq!(execute(bytes - 1), Err(Error::RESPONSE_TOO_LARGE));
    }
    execute(bytes).unwrap().into()
}

fn check_responses(view: &MemoryView, range: pb::RangeRequest, chunk_bytes: usize) {
    let success = vec![Operation::RequestRange(range.clone()).into(); 2];
    let txn = read_measured(
        view,
        Request::Txn(pb::TxnRequest {
            success,
            ..Default::default()
        }),
    );
    let first = pb::TxnResponse::decode(txn.clone())
        .unwrap()
        .responses
        .remove(0);
    let Some(Outcome::ResponseRange(mut collected)) = first.outcome else {
        panic!("not a range response")
    };
    collected.header = None;
    assert_eq!(
        read_measured(view, Request::Range(range)),
        collected.encode_to_vec()
    );

    let mut whole = Vec::new();
    write_message("etcd.TxnResponse", txn.clone(), &mut whole).unwrap();
    let mut json = ChunkedJson::new("etcd.TxnResponse", txn, chunk_bytes).unwrap();
    let chunks: Vec<_> = std::iter::from_fn(|| json.next_chunk().unwrap()).collect();
    assert_eq!(String::from_utf8(chunks.concat()), String::from_utf8(whole));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn measured_and_chunked_responses_are_unchanged(
        requests in prop::collection::vec(request(), 0..30),
        range in range(),
        chunk_bytes in 1..60_usize,
    ) {
        let view = &mut MemoryView::new();
        for request in requests {
            run(view, None, request);
        }
        check_responses(view, range, chunk_bytes);
    }
}
