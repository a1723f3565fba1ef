//! An import reproduces a key space, and never exposes part of it.

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message;
use trireme_state::etcd::pb::import_request::Step;
use trireme_state::etcd::pb::{self, EventType, ImportCondition, Request};
use trireme_state::etcd::{self, Error, Space, Store};
use trireme_state::{Command, EventKind, MemoryView, Reply, Transition, View};

use crate::{command, compact, grant, put, request, run};

fn encode(id: u64, sequence: usize, step: &Step) -> Command {
    let request = pb::ImportRequest {
        id,
        sequence: sequence as u64,
        step: Some(step.clone()),
    };
    Command::EtcdImport(request.encode_to_vec().into())
}

fn apply(view: &mut MemoryView, command: &Command) -> etcd::Reply {
    let applied = trireme_state::apply(view, command).unwrap();
    view.write(applied.mutations);
    let Reply::Etcd(mut replies) = applied.reply else {
        panic!("not an etcd reply")
    };
    replies.remove(0)
}

fn begin(condition: ImportCondition, revision: i64, compacted: i64) -> Step {
    Step::Begin(pb::ImportBegin {
        condition: condition.into(),
        revision,
        compacted,
        bytes: 0,
    })
}

fn all_events(view: &MemoryView) -> Vec<pb::Event> {
    let page = trireme_state::events(&Space::new(view), b"k", b"l", 0, usize::MAX).unwrap();
    let events = page
        .revisions
        .into_iter()
        .flat_map(|revision| revision.events);
    events
        .map(|event| pb::Event {
            r#type: match event.kind {
                EventKind::Put => EventType::Put.into(),
                EventKind::Delete => EventType::Delete.into(),
            },
            kv: Some(etcd::key_value(event.kv)),
            prev_kv: None,
        })
        .collect()
}

/// Returns the steps that import `source`, which has its whole history, and compact it.
fn steps(source: &MemoryView, compacted: i64) -> Vec<Step> {
    let state = etcd::state(source).unwrap();
    let mut steps = vec![
        begin(ImportCondition::Always, state.revision, compacted),
        Step::Clear(pb::Empty {}),
    ];
    for events in all_events(source).chunks(2) {
        steps.push(Step::Load(pb::ImportBatch {
            events: events.to_vec(),
            ..Default::default()
        }));
    }
    let leases = Store::new(&Space::new(source), state).all_leases().unwrap();
    steps.push(Step::Load(pb::ImportBatch {
        leases,
        ..Default::default()
    }));
    steps.push(Step::Finish(Default::default()));
    steps
}

/// Returns the records that sort before the state: the keys with their history, attachments and changes.
fn key_records(view: &MemoryView) -> Vec<(Bytes, Bytes)> {
    Space::new(view)
        .scan(b"", b"s")
        .map(Result::unwrap)
        .collect()
}

fn without_compactions(requests: Vec<Request>) -> MemoryView {
    let mut view = MemoryView::new();
    run(&mut view, None, Request::Advertise("https://server".into()));
    for request in requests {
        if !matches!(request, Request::Compact(_)) {
            run(&mut view, None, request);
        }
    }
    view
}

fn assert_hidden(view: &mut MemoryView) {
    let state = etcd::state(view).unwrap();
    assert_eq!(
        Store::for_reads(&Space::new(view), state).err(),
        Some(Error::IMPORTING)
    );
    assert_eq!(
        run(view, None, Request::Put(put("a", 0))).body,
        Error::IMPORTING.to_string()
    );
    assert_eq!(all_events(view), []);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn an_import_reproduces_its_source_despite_interruptions_and_retries(
        previous in prop::collection::vec(request(), 0..20),
        requests in prop::collection::vec(request(), 0..60),
        compacted in 0..20_i64,
        interruption: prop::sample::Index,
    ) {
        let source = &mut without_compactions(requests);
        let compacted = compacted.min(etcd::state(source).unwrap().revision);
        let steps = steps(source, compacted);
        run(source, None, compact(compacted));

        let target = &mut without_compactions(previous);
        for (sequence, step) in steps[..interruption.index(steps.len())].iter().enumerate() {
            prop_assert_eq!(apply(target, &encode(1, sequence, step)).code, 0);
            assert_hidden(target);
        }
        for (sequence, step) in steps.iter().enumerate() {
            for _attempt in 0..2 {
                prop_assert_eq!(apply(target, &encode(2, sequence, step)).code, 0);
            }
        }

        prop_assert_eq!(key_records(target), key_records(source));
        let [imported, original] = [target, source].map(|view| etcd::state(view).unwrap());
        prop_assert!(!imported.is_importing());
        prop_assert_eq!((imported.bytes, imported.leases), (original.bytes, original.leases));
    }
}

#[test]
fn existing_data_missing_steps_and_superseded_imports_are_rejected() {
    let cautious = begin(ImportCondition::UnusedOrInterrupted, 1, 0);
    let add_role = Request::RoleAdd(pb::NameRequest { name: "app".into() });
    for request in [Request::Put(put("a", 0)), grant(1), add_role] {
        let view = &mut without_compactions(vec![request]);
        assert_eq!(
            apply(view, &encode(1, 0, &cautious)).body,
            Error::KEY_SPACE_IN_USE.to_string()
        );
    }

    let view = &mut MemoryView::new();
    for id in [1, 2] {
        assert_eq!(apply(view, &encode(id, 0, &cautious)).code, 0);
    }
    let clear = Step::Clear(pb::Empty {});
    for (command, error) in [
        (encode(1, 1, &clear), Error::IMPORT_SUPERSEDED),
        (encode(2, 2, &clear), Error::IMPORT_OUT_OF_ORDER),
        (
            encode(2, 1, &Step::Finish(Default::default())),
            Error::IMPORT_OUT_OF_ORDER,
        ),
    ] {
        assert_eq!(apply(view, &command).body, error.to_string());
        assert_hidden(view);
    }
}

/// Replicas apply the log in batches of different sizes.
#[test]
fn clearing_takes_the_same_steps_in_any_batch() {
    let fill = (1..=3000).map(|id| command(None, grant(id))).collect();
    let clear = Step::Clear(pb::Empty {});
    let log = [
        Command::Etcd(fill),
        encode(1, 0, &begin(ImportCondition::Always, 1, 0)),
        encode(1, 1, &clear),
    ];

    let view = &mut MemoryView::new();
    let mut batched = MemoryView::new();
    let mut batch = Transition::new(&batched).unwrap();
    for command in &log {
        apply(view, command);
        batch.apply(command).unwrap();
    }
    batched.write(batch.finish());
    assert!(batched == *view);

    // Only the state and the metadata remain after the second step.
    assert!(view.len() > 2);
    apply(view, &encode(1, 2, &clear));
    assert_eq!(view.len(), 2);
}
