//! Fuzz target that runs the property named by `TRIREME_PROPERTY` on arbitrary bytes.
#![no_main]

use std::sync::LazyLock;

static NAME: LazyLock<String> = LazyLock::new(|| {
    std::env::var("TRIREME_PROPERTY").expect("TRIREME_PROPERTY must name a property in tests/fuzz/properties")
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| trireme_fuzz::check(&NAME, bytes));
