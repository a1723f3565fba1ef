//! Properties of the readers behind `trireme import`.

use std::sync::LazyLock;

use serde_json::json;
use trireme_import::Keys;

static KEYS: LazyLock<Keys> = LazyLock::new(|| {
    let keys = json!({"keys": [{"name": "a", "secret": format!("{}=", "A".repeat(43))}]});
    let providers = ["aescbc", "aesgcm", "secretbox"].map(|name| json!({name: keys}));
    let config =
        json!({"kind": "EncryptionConfiguration", "resources": [{"providers": providers}]});
    Keys::parse(config.to_string().as_bytes()).expect("the configuration is valid")
});

/// A snapshot's state is no larger than the file.
pub fn snapshot(bytes: &[u8]) {
    if let Ok(summary) =
        trireme_import::key_space::read(std::io::Cursor::new(bytes), &mut |_| Ok(()))
    {
        assert!(summary.keys <= bytes.len());
    }

    if let Ok(state) = trireme_import::read_snapshot(std::io::Cursor::new(bytes)) {
        assert!(state.values().map(Vec::len).sum::<usize>() <= bytes.len());
    }
}

/// Whatever decodes can be classified and prepared, and then has no resource version.
pub fn value(bytes: &[u8]) {
    if let Ok(mut object) = trireme_import::decode("/registry/a/b", bytes.to_vec(), &KEYS) {
        trireme_import::skip_reason(&object);
        trireme_import::prepare(&mut object);
        assert!(object["metadata"]["resourceVersion"].is_null());
    }
}
