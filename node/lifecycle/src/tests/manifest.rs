//! Tests of static pod manifest parsing, including different file encodings.

use crate::manifest::{self, Manifest};
use jiff::Timestamp;

const YAML: &str = "apiVersion: v1
kind: Pod
metadata: {name: web, labels: {a: b}}
spec:
  containers: [{name: c, image: 'nginx:1'}]
";

fn read(bytes: &[u8]) -> Result<Manifest, manifest::ManifestError> {
    manifest::read(
        bytes,
        "/manifests/web.yaml",
        "node-1",
        Timestamp::UNIX_EPOCH,
        trireme_rules::OBJECT_RULES,
    )
}

#[test]
fn manifest_becomes_static_pod() {
    let pod = read(YAML.as_bytes()).expect("a valid manifest").pod;
    assert!(manifest::is_static(&pod) && !manifest::is_mirror(&pod));
    let metadata = &pod.metadata;
    assert_eq!(metadata.name.as_deref(), Some("web-node-1"));
    assert_eq!(metadata.namespace.as_deref(), Some("default"));
    let spec = pod.spec.as_ref().expect("a spec");
    assert_eq!(spec.node_name.as_deref(), Some("node-1"));
    assert_eq!(spec.restart_policy.as_deref(), Some("Always"));
    let tolerations = spec.tolerations.as_ref().expect("tolerations");
    assert!(
        tolerations
            .iter()
            .any(|toleration| toleration.effect.as_deref() == Some("NoExecute"))
    );
    let uid = metadata.uid.as_deref().expect("a uid");
    let annotations = metadata.annotations.as_ref().expect("annotations");
    assert_eq!(annotations["kubernetes.io/config.hash"], uid);
    assert_eq!(annotations["kubernetes.io/config.source"], "file");

    let mut from_api = pod.clone();
    manifest::sanitize_api_pod(&mut from_api);
    assert!(!manifest::is_static(&from_api));
}

#[test]
fn uid_is_independent_of_encoding() {
    let uid = |bytes: &[u8]| read(bytes).expect("a valid manifest").pod.metadata.uid;
    let plain = uid(YAML.as_bytes());
    let windows = format!("\u{feff}{}", YAML.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let json = r#"{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "labels": {"a": "b"}},
        "spec": {"containers": [{"name": "c", "image": "nginx:1"}]}}"#;
    let marked = format!("---\n{YAML}...\n");
    for bytes in [
        windows.as_bytes(),
        &utf16,
        json.as_bytes(),
        marked.as_bytes(),
    ] {
        assert_eq!(uid(bytes), plain, "{}", String::from_utf8_lossy(bytes));
    }
    assert_ne!(uid(YAML.replace("nginx:1", "nginx:2").as_bytes()), plain);
    let elsewhere = manifest::read(
        YAML.as_bytes(),
        "/other",
        "node-1",
        Timestamp::UNIX_EPOCH,
        trireme_rules::OBJECT_RULES,
    );
    assert_ne!(elsewhere.expect("a valid manifest").pod.metadata.uid, plain);
}

#[test]
fn scalars_and_merge_keys_are_read_as_by_the_kubelet() {
    let yaml_1_1 = format!("{YAML}  <<: {{hostNetwork: yes, activeDeadlineSeconds: 010}}");
    let explicit = format!("{YAML}  hostNetwork: true\n  activeDeadlineSeconds: 8");
    let manifest = read(yaml_1_1.as_bytes()).expect("a valid manifest");
    assert_eq!(
        manifest.pod,
        read(explicit.as_bytes()).expect("a valid manifest").pod
    );
    assert!(manifest.warnings.is_empty(), "{:?}", manifest.warnings);
}

#[test]
fn a_file_that_is_valid_only_as_yaml_1_2_keeps_its_pod() {
    let unquoted = read(YAML.replace("a: b", "a: no").as_bytes()).expect("a valid manifest");
    let quoted = read(YAML.replace("a: b", "a: 'no'").as_bytes()).expect("a valid manifest");
    assert_eq!(unquoted.pod, quoted.pod);
    assert!(unquoted.warnings[0].contains("quote strings"));
}

#[test]
fn invalid_manifests_are_reported() {
    let two = format!("{YAML}---\n{YAML}");
    let secret = format!("{YAML}  imagePullSecrets: [{{name: s}}]\n");
    let cases: [(&str, &str); 10] = [
        ("", "the file is empty"),
        ("# only words\n", "the file is empty"),
        (&two, "2 objects"),
        (&secret, "may not reference secrets"),
        ("kind: Pod\n", "expected a v1 Pod"),
        (&YAML.replace("kind: Pod", "kind: Deployment"), "Deployment"),
        (
            &YAML.replace("name: web, ", ""),
            "metadata.name is required",
        ),
        (&YAML.replace("image: 'nginx:1'", "image: 7"), "image"),
        (
            &YAML.replace("name: c,", "name: C_,"),
            "spec.containers[0].name",
        ),
        (&YAML[..YAML.len() - 5], "yaml parse error"),
    ];
    for (text, expected) in cases {
        let error = read(text.as_bytes()).expect_err(text).to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }

    let with_unknown_field = YAML.replace("spec:", "spec:\n  replica: 1");
    let warnings = read(with_unknown_field.as_bytes())
        .expect("a valid manifest")
        .warnings;
    assert!(warnings[0].contains("spec.replica"), "{warnings:?}");
}
