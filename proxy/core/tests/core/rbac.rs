//! Tests that indexed RBAC evaluation of many policies is fast and equivalent to evaluating each policy in order.

use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::json;
use trireme_proxy_core::config::{
    AccessAction, AccessMatch, AccessPolicy, AccessRules, Cidr, HeaderMatch, HeaderMatcher,
    MetadataMatcher, Regex, StringMatch, StringMatcher, ValueMatch,
};
use trireme_proxy_core::exchange::PeerCertificate;
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::jwt::FILTER;
use trireme_proxy_core::metadata::Metadata;
use trireme_proxy_core::rbac::{RbacContext, denial_details};

use crate::speed::measure;

/// Calls `check` with a request that contains `word` in four places: the path, a header, the client's namespace and a
/// JWT claim.
fn as_caller<T>(word: &str, check: impl FnOnce(&RbacContext<'_>) -> T) -> T {
    let mut head = RequestHead::get("shop", &format!("/{word}")).expect("valid");
    for value in ["other", word] {
        head.headers.append("x-team", value.parse().expect("valid"));
    }
    let certificate =
        PeerCertificate::with_identity(&format!("spiffe://cluster.local/ns/{word}/sa/web"));
    let mut metadata = Metadata::default();
    metadata.set(
        FILTER,
        "payload".into(),
        Arc::new(json!({"groups": ["all", word]})),
    );
    check(&RbacContext {
        head: Some(&head),
        peer: [10, 0, 0, 99].into(),
        client: [10, 0, 0, 99].into(),
        destination: ([10, 0, 1, 1], 80).into(),
        server_name: None,
        tls: true,
        certificate: Some(&certificate),
        metadata: &metadata,
    })
}

const KINDS: [&str; 6] = [
    "path",
    "template",
    "header",
    "principal",
    "namespace",
    "claim",
];

fn condition(
    kind: &str,
    word: &str,
    pattern: fn(Arc<str>) -> StringMatch,
    ignore_case: bool,
) -> AccessMatch {
    let text = |text: String| StringMatcher {
        pattern: pattern(text.into()),
        ignore_case,
    };
    let regex = |source: String| Regex::new(&source).expect("valid");
    match kind {
        "path" => AccessMatch::Path(text(format!("/{word}"))),
        "template" => AccessMatch::PathTemplate(regex(format!("/{word}[a-z]*"))),
        "header" => AccessMatch::Header(HeaderMatcher::new(
            "x-team",
            HeaderMatch::String(text(word.into())),
        )),
        "principal" => AccessMatch::Authenticated(Some(text(format!(
            "spiffe://cluster.local/ns/{word}/sa/web"
        )))),
        "namespace" => AccessMatch::Authenticated(Some(StringMatcher {
            pattern: StringMatch::Regex(regex(format!(".*/ns/{word}/.*"))),
            ignore_case,
        })),
        _ => AccessMatch::Metadata(MetadataMatcher {
            filter: FILTER.into(),
            path: vec!["payload".into(), "groups".into()],
            value: ValueMatch::Element(Box::new(ValueMatch::String(text(word.into())))),
            invert: false,
        }),
    }
}

fn policies(sides: impl IntoIterator<Item = (AccessMatch, AccessMatch)>) -> Vec<AccessPolicy> {
    let generated = sides
        .into_iter()
        .enumerate()
        .map(|(number, (permission, principal))| AccessPolicy {
            name: format!("{number:03}").into(),
            permissions: vec![permission],
            principals: vec![principal],
        });
    generated.collect()
}

#[test]
fn an_ipv4_rule_matches_a_mapped_address() {
    let range = Cidr::single([192, 0, 2, 1].into());
    for principal in [
        AccessMatch::ClientAddress(range),
        AccessMatch::PeerAddress(range),
    ] {
        let rules = AccessRules::new(
            AccessAction::Deny,
            policies([(AccessMatch::Any, principal)]),
        );
        let mapped = "::ffff:192.0.2.1".parse().expect("valid");
        let denial = as_caller("a", |context| {
            denial_details(
                &rules,
                &RbacContext {
                    peer: mapped,
                    client: mapped,
                    ..*context
                },
            )
        });
        assert!(denial.is_some());
    }
}

const WORDS: [&str; 10] = ["", "a", "A", "ab", "aB", "abc", "ac", "b", "ab*", "x/ns/a"];

fn conditions() -> impl Strategy<Value = AccessMatch> {
    let patterns: [fn(Arc<str>) -> StringMatch; 3] =
        [StringMatch::Exact, StringMatch::Prefix, StringMatch::Suffix];
    let single = (
        select(KINDS.to_vec()),
        select(WORDS.to_vec()),
        select(patterns.to_vec()),
        any::<bool>(),
    );
    let single =
        single.prop_map(|(kind, word, pattern, fold)| condition(kind, word, pattern, fold));
    single.prop_recursive(2, 4, 2, |inner| {
        prop_oneof![
            vec(inner.clone(), 1..3).prop_map(AccessMatch::All),
            vec(inner.clone(), 1..4).prop_map(AccessMatch::OneOf),
            inner.prop_map(|condition| AccessMatch::Not(Box::new(condition))),
        ]
    })
}

proptest! {
    #[test]
    fn index_finds_first_matching_policy(sides in vec((conditions(), conditions()), 5..12)) {
        let all = policies(sides);
        let together = AccessRules::new(AccessAction::Deny, all.clone());
        let alone: Vec<_> = all.into_iter().map(|one| AccessRules::new(AccessAction::Deny, vec![one])).collect();
        for word in WORDS {
            let first = as_caller(word, |asking| alone.iter().find_map(|one| denial_details(one, asking)));
            prop_assert_eq!(as_caller(word, |asking| denial_details(&together, asking)), first);
        }
    }
}

/// Measures the evaluation of 100 RBAC policies, of which only the last matches. Each policy requires the GET method
/// and has one condition that no other policy has. The time limit is 100 µs, as in the tests in `speed.rs`.
#[test]
#[ignore = "a performance target"]
fn hundred_policies_evaluate_quickly() {
    let get = StringMatcher {
        pattern: StringMatch::Exact("GET".into()),
        ignore_case: false,
    };
    let get = AccessMatch::Header(HeaderMatcher::new(":method", HeaderMatch::String(get)));
    for kind in KINDS.into_iter().chain(["all of these", "address"]) {
        let sides = (0..100_u8).map(|number| {
            let of = |kind| {
                condition(
                    kind,
                    &format!("team-{number:02}"),
                    StringMatch::Exact,
                    false,
                )
            };
            let unique_condition = match kind {
                "address" => AccessMatch::PeerAddress(Cidr::single([10, 0, 0, number].into())),
                "all of these" => of(KINDS[usize::from(number) % KINDS.len()]),
                kind => of(kind),
            };
            (
                AccessMatch::OneOf(vec![get.clone()]),
                AccessMatch::OneOf(vec![unique_condition]),
            )
        });

        let rules = AccessRules::new(AccessAction::Allow, policies(sides));
        let nanos = as_caller("team-99", |context| {
            measure(&format!("100 policies by {kind}"), || {
                assert_eq!(denial_details(&rules, context), None)
            })
        });
        assert!(nanos < 100_000.0);
    }
}
