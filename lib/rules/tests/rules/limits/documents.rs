//! Resource limit tests for YAML, JSON, protobuf, selectors and quantities.

use serde_json::json;
use trireme_model::complexity::{
    self, MAX_DEPTH, MAX_LIST_OBJECTS, MAX_PATH_BYTES, MAX_STORED_DEPTH,
};
use trireme_model::istio::mesh_config::MeshConfig;
use trireme_model::quantity::Quantity;
use trireme_model::schema::{self, parse_documents, parse_json};
use trireme_model::selector::{FieldSelector, LabelSelector};
use trireme_model::status::Status;
use trireme_model::{Value, kinds, manifest};
use trireme_rules::protobuf;

use super::budget::capped;
use super::{MAX_BODY_BYTES, assert_rejected, list, nested};

fn parse_yaml(body: &[u8]) -> Result<(Value, Vec<String>), Status> {
    manifest::parse_body(body).map(|document| (document.value, document.duplicates))
}

#[test]
fn nested_anchors_and_merge_keys_do_not_copy_their_content() {
    let large = "x".repeat(MAX_BODY_BYTES / 2);
    let text = format!(
        "{}{{a: {large}}}{}",
        "&a {<<: ".repeat(100),
        "}".repeat(100)
    );
    let (value, _) = capped(10, 32, || parse_yaml(text.as_bytes())).expect("within the limits");
    assert_eq!(value["a"], large);
}

#[test]
fn deep_yaml_is_rejected_before_it_is_loaded() {
    for opening in ["[", "{a: ", "[\n", "- ", "? ", "[&a ", "!t ["] {
        let text = format!(
            "a:\n {}",
            opening
                .repeat(MAX_BODY_BYTES / opening.len())
                .replace('\n', "\n ")
        );
        let utf16: Vec<u8> = "\u{feff}"
            .encode_utf16()
            .chain(text.encode_utf16())
            .flat_map(u16::to_le_bytes)
            .collect();
        let limit = "limit of 127 levels";
        assert_rejected(capped(2, 1, || parse_yaml(text.as_bytes())), 400, limit);
        assert_rejected(capped(10, 16, || parse_yaml(&utf16)), 400, limit);
        assert_rejected(
            capped(2, 1, || parse_documents(text.as_bytes()))
                .remove(0)
                .1,
            400,
            limit,
        );
        let error = capped(2, 1, || MeshConfig::check(&text))
            .expect_err("too deep")
            .to_string();
        assert!(error.contains(limit), "{error}");
    }
}

#[test]
fn json_and_yaml_have_the_same_depth_limit() {
    let text = |depth: usize| ("[".repeat(depth) + &"]".repeat(depth)).into_bytes();
    for parse in [parse_json, parse_yaml] {
        let (value, _) = capped(1, 1, || parse(&text(MAX_DEPTH))).expect("at the limit");
        complexity::check(&value).expect("at the limit");
        assert_rejected(parse(&text(MAX_DEPTH + 1)), 400, "limit of 127 levels");
    }
}

#[test]
fn wide_and_deep_yaml_is_bounded() {
    let text = |items| "[".repeat(100) + &"1,".repeat(items) + &"]".repeat(100);
    let within = text(79_000);
    let past = text(MAX_BODY_BYTES / 2);
    capped(30, 64, || parse_yaml(within.as_bytes())).expect("within the limit");
    assert_rejected(
        capped(20, 1, || parse_yaml(past.as_bytes())),
        400,
        "sum of their depths",
    );
}

#[test]
fn alias_expansion_is_bounded() {
    let level = |it: usize| format!("a{}: &a{0} [{}]\n", it + 1, format!("*a{it},").repeat(9));
    let laughs = |levels| "a0: &a0 lol\n".to_owned() + &(0..levels).map(level).collect::<String>();
    capped(10, 32, || parse_yaml(laughs(3).as_bytes())).expect("within the limit");
    let large = "x".repeat(MAX_BODY_BYTES / 2);
    let repeated = format!("- &a {large}\n{}", "- *a\n".repeat(100_000));
    for text in [laughs(30), repeated] {
        assert_rejected(
            capped(2, 8, || parse_yaml(text.as_bytes())),
            400,
            "limit of 2097152 bytes",
        );
    }
    // The YAML anchor `&a` is defined twice. Each alias `*a` must resolve to the second definition, not to the large
    // node `&b` that is defined later.
    let redefined = format!(
        "- &a first\n- &a second\n{}- &b {large}\n",
        "- *a\n".repeat(20_000)
    );
    for parse in [parse_yaml, schema::parse_yaml] {
        let (value, _) = capped(10, 32, || parse(redefined.as_bytes())).expect("small");
        assert_eq!(value[2], "second");
    }
}

#[test]
fn many_keys_documents_and_directives_take_linear_time() {
    let keys: String = (0..100_000).map(|it| format!("key{it}: a\n")).collect();
    capped(20, 96, || parse_yaml(keys.as_bytes())).expect("many keys");
    let documents = "---\na: 1\n".repeat(50_000);
    assert_eq!(
        capped(20, 96, || parse_documents(documents.as_bytes())).len(),
        50_000
    );
    let directives: String = (0..80_000).map(|it| format!("%TAG !t{it}! x\n")).collect();
    assert_rejected(
        capped(1, 1, || parse_yaml(directives.as_bytes())),
        400,
        "limit of 64",
    );
}

#[test]
fn duplicate_keys_below_a_long_key_are_bounded() {
    let key = "k".repeat(MAX_BODY_BYTES / 2);
    let text = format!(r#"{{"{key}": {{{}"a":1}}}}"#, r#""a":1,"#.repeat(100_000));
    let (_, duplicates) = capped(5, 16, || parse_json(text.as_bytes())).expect("valid JSON");
    assert_eq!(duplicates.len(), 100);
}

#[test]
fn object_complexity_is_limited() {
    let check = |value: Value| capped(2, 1, || complexity::check(&value));
    check(list(MAX_LIST_OBJECTS, |_| json!({}))).expect("at the limit");
    assert_rejected(
        check(list(MAX_LIST_OBJECTS + 1, |_| json!({}))),
        413,
        "limit of 100000 objects",
    );
    let below_long_key =
        |items| json!({"k".repeat(MAX_PATH_BYTES / 1024 - 4): list(items, |_| json!(1))});
    check(below_long_key(1023)).expect("at the limit");
    assert_rejected(check(below_long_key(1024)), 413, "field paths");
}

#[test]
fn stored_depth_limit_is_ratcheted() {
    let deep = |extra: usize| nested(MAX_STORED_DEPTH + extra, json!(1));
    complexity::check_stored_depth(&deep(0), None).expect("at the limit");
    assert_rejected(
        complexity::check_stored_depth(&deep(1), None),
        400,
        "limit of 120 levels",
    );
    complexity::check_stored_depth(&deep(3), Some(&deep(3))).expect("the depth is unchanged");
    assert_rejected(
        complexity::check_stored_depth(&deep(4), Some(&deep(3))),
        400,
        "limit",
    );
}

/// Returns a length-delimited protobuf field.
fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::bytes::encode(number, &content.to_vec(), &mut bytes);
    bytes
}

#[test]
fn protobuf_is_bounded() {
    let envelope = |version: &str, kind: &str, raw: &[u8]| {
        let meta = [field(1, version.as_bytes()), field(2, kind.as_bytes())].concat();
        [b"k8s\0".to_vec(), field(1, &meta), field(2, raw)].concat()
    };

    // Builds a protobuf CRD with the nested schema `spec.versions[0].schema.openAPIV3Schema.not.not...`. Its nesting
    // depth is five messages plus one for each of the `levels` `not` fields.
    let crd = |levels: usize, innermost: Vec<u8>| {
        let schema = (0..levels).fold(innermost, |inner, _| field(28, &inner));
        let raw = field(2, &field(7, &field(4, &field(1, &schema))));
        envelope("apiextensions.k8s.io/v1", "CustomResourceDefinition", &raw)
    };
    let decode = |bytes: Vec<u8>| {
        capped(5, 32, || protobuf::decode(&bytes)).map_err(|error| error.to_string())
    };
    decode(crd(123, Vec::new())).expect("at the limit");
    for levels in [124, 5_000] {
        let error = decode(crd(levels, Vec::new())).expect_err("too deep");
        assert!(error.contains("the limit is 128 levels"), "{error}");
    }

    // Send the boolean `exclusiveMaximum` as a long string. The error must not quote the string.
    let error = decode(crd(100, field(10, &vec![0; MAX_BODY_BYTES]))).expect_err("wrong type");
    assert!(error.len() < 1024);
    let containers = envelope(
        "v1",
        "Pod",
        &field(2, &field(2, b"").repeat(MAX_LIST_OBJECTS + 1)),
    );
    assert_rejected(
        complexity::check(&decode(containers).expect("valid")),
        413,
        "limit of 100000 objects",
    );
}

#[test]
fn selectors_are_limited() {
    const MAX_BYTES: usize = 16 * 1024;
    let fields = |text: String| capped(1, 4, || FieldSelector::parse(kinds::POD, &text));
    let labels = |text: String| capped(2, 16, || LabelSelector::parse(&text));
    fields(format!("metadata.name={}", "a".repeat(MAX_BYTES - 14))).expect("at the limit");
    labels("a,".repeat(MAX_BYTES / 2 - 1) + "bb").expect("at the limit");
    fields("!".repeat(MAX_BYTES - 2) + "=a").expect_err("no such field");
    for bytes in [MAX_BYTES + 1, MAX_BODY_BYTES] {
        for error in [
            fields("!".repeat(bytes)).err(),
            labels("a".repeat(bytes)).err(),
        ] {
            assert!(error.expect("too long").0.contains("more than 16384"));
        }
    }
}

#[test]
fn quantities_are_bounded() {
    let parse = |text: &str| capped(1, 8, || Quantity::parse(text).map(|it| it.to_string()));
    for text in [
        "1e2147483647",
        "1e-2147483648",
        "0e2147483647",
        &"9".repeat(64),
    ] {
        parse(text).expect(text);
    }
    for digits in [65, MAX_BODY_BYTES] {
        parse(&"9".repeat(digits)).expect_err("too many digits");
    }
}
