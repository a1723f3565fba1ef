//! The `cargo fuzz` target. It passes the fuzzer's input to one of the invariant checks (properties) in
//! `tests/fuzz/properties`. The environment variable `TRIREME_PROPERTY` selects the check.
#![no_main]

use std::sync::LazyLock;

static NAME: LazyLock<String> = LazyLock::new(|| {
    std::env::var("TRIREME_PROPERTY").expect("TRIREME_PROPERTY must name a property in tests/fuzz/properties")
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| trireme_fuzz_properties::check(&NAME, bytes));
