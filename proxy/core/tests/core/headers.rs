//! Tests of the header list, including a comparison with the `http` crate's `HeaderMap`.

use http::{HeaderMap, HeaderName, HeaderValue};
use proptest::prelude::*;
use trireme_proxy_core::headers::{Headers, number};

const NAMES: [&str; 4] = ["host", "cookie", "x-a", "x-ab"];

proptest! {
    #[test]
    fn header_list_behaves_like_header_map(steps in prop::collection::vec((0..4, 0..NAMES.len()), 0..40)) {
        let mut list = Headers::new();
        let mut map = HeaderMap::new();
        for (turn, (step, name)) in steps.into_iter().enumerate() {
            let name = HeaderName::from_static(NAMES[name]);
            let value = HeaderValue::from(turn);
            match step {
                0 => prop_assert_eq!(list.remove(&name), map.remove(&name)),
                1 => {
                    list.insert(&name, value.clone());
                    map.insert(name, value);
                }
                _ => {
                    list.append(&name, value.clone());
                    map.append(name, value);
                }
            }
            prop_assert_eq!(list.len(), map.len());
            for name in NAMES.map(str::to_uppercase) {
                prop_assert!(list.get_all(&*name).eq(map.get_all(&name)), "{name}");
            }
        }
    }
}

#[test]
fn headers_keep_their_order() {
    let mut headers = Headers::new();
    for name in ["a", "b", "c", "b", "d"] {
        headers.append(name, HeaderValue::from_static("1"));
    }
    headers.remove("a");
    headers.insert("b", HeaderValue::from_static("2"));
    assert!(headers.keys().eq(["b", "c", "d"]));
}

#[test]
fn numbers_are_written_in_decimal() {
    for value in (0..1100).chain([u64::MAX]) {
        assert_eq!(number(value), value.to_string());
    }
}
