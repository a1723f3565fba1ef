//! Resource limit tests for CEL, regular expressions, JSONPath and structural schemas.

use serde_json::json;
use trireme_model::Value;
use trireme_model::kinds::{self, Kinds};
use trireme_model::status::FieldError;
use trireme_re2::{MAX_PATTERN_BYTES, compile};
use trireme_rules::schema::{Part, Structural};
use trireme_rules::{defaults, validate};

use super::budget::capped;
use super::{MAX_BODY_BYTES, list};

fn messages(errors: &[FieldError]) -> String {
    let message = |error: &FieldError| error.detail.chars().take(300).collect::<String>();
    errors.iter().take(5).map(message).collect()
}

/// Builds a ValidatingAdmissionPolicy with these CEL variables and validation expressions, and returns its validation
/// errors.
#[track_caller]
fn policy(variables: Value, expressions: &[String]) -> String {
    let kind = kinds::VALIDATING_ADMISSION_POLICY;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]});
    let validations = list(
        expressions.len(),
        |it| json!({"expression": expressions[it]}),
    );
    let mut policy = json!({"metadata": {"name": "a"},
        "spec": {"matchConstraints": {"resourceRules": [rule]}, "variables": variables, "validations": validations}});
    defaults::apply(kind, &mut policy);
    messages(&capped(30, 128, || validate::create(kind, &policy)))
}

#[track_caller]
fn assert_compiles(expression: String) {
    assert_eq!(policy(json!([]), &[expression]), "");
}

#[track_caller]
fn assert_exceeds(expression: String, limit: &str) {
    let errors = policy(json!([]), &[expression]);
    assert!(errors.contains(limit), "{errors}");
}

#[test]
fn cel_length_and_depth_are_limited() {
    let long = |length: usize| format!("'{}' != ''", "é".repeat(length - 8));
    assert_compiles(long(100_000));
    assert_exceeds(long(100_001), "limit 100000");
    let deep = |depth: usize| "(".repeat(depth - 1) + "true" + &")".repeat(depth - 1);
    assert_compiles(deep(100));
    assert_exceeds(deep(101), "100 levels");
    assert_exceeds(deep(40_000), "100 levels");
    assert_compiles(format!("{}1{} != []", "[".repeat(90), "]".repeat(90)));
}

#[test]
fn cel_compilation_takes_linear_time() {
    assert_compiles(["1==1"; 16_000].join("&&"));
    let doubled_types = |times| format!("[1]{}.size() > 0", ".map(x, {x: x})".repeat(times));
    assert_compiles(doubled_types(4));
    assert_exceeds(doubled_types(40), "type checking exceeds the limit");
    let doubled_nodes =
        |times| format!("optional.of(1){}.hasValue()", ".optMap(x, x)".repeat(times));
    assert_compiles(doubled_nodes(5));
    assert_exceeds(doubled_nodes(12), "expression is too large");
}

#[test]
fn a_policy_compiles_each_variable_a_constant_number_of_times() {
    let variables = list(2_000, |it| match it {
        0 => json!({"name": "v0", "expression": "true"}),
        _ => json!({"name": format!("v{it}"), "expression": format!("variables.v{}", it - 1)}),
    });
    assert_eq!(
        policy(variables, &vec!["variables.v1999".to_owned(); 2_000]),
        ""
    );
}

/// Validates `spec` against a schema and returns the errors.
#[track_caller]
fn check(schema: Value, spec: Value, old: Option<Value>) -> Vec<FieldError> {
    let schema = Structural::read(&json!({"type": "object", "properties": {"spec": schema}}));
    let new = json!({"spec": spec});
    let old = old.map(|old| json!({"spec": old}));
    let mut errors = Vec::new();
    capped(60, 128, || {
        schema.check(&new, old.as_ref(), Part::Whole, &mut errors)
    });
    errors
}

#[test]
fn cel_evaluation_is_metered() {
    let strings = |rule: &str| json!({"type": "array", "items": {"type": "string"}, "x-kubernetes-validations": [{"rule": rule}]});
    let cubic = "self.all(a, self.all(b, self.all(c, true)))";
    // This rule compiles a regular expression for each list item. It must hit the cost limit, although the Kubernetes
    // cost model counts only a pattern's length and not its compilation.
    let compiling = "self.all(pattern, !'a'.matches(pattern))";
    for (rule, item) in [(cubic, "a"), (compiling, "(b{100}){100}")] {
        assert_eq!(check(strings(rule), list(10, |_| json!(item)), None), []);
        let errors = messages(&check(strings(rule), list(50_000, |_| json!(item)), None));
        assert!(errors.contains("cost limit exceeded"), "{errors}");
    }
}

#[test]
fn formatting_lists_that_share_their_items_is_metered() {
    let format = |times| {
        let rule = format!(
            "'%s'.format([self]{}) != ''",
            ".map(a, dyn([a, a]))".repeat(times)
        );
        let schema = json!({"type": "integer", "x-kubernetes-validations": [{"rule": rule}]});
        messages(&check(schema, json!(1), None))
    };
    assert_eq!(format(5), "");
    assert!(format(30).contains("cost limit exceeded"));
}

#[test]
fn a_regular_expression_is_limited() {
    let compile = |pattern: String| {
        capped(20, 64, || compile(&pattern).map(drop)).map_err(|error| error.to_string())
    };
    let class = |bytes: usize| format!("[{}]", "a".repeat(bytes - 2));
    compile(class(MAX_PATTERN_BYTES)).expect("at the limit");
    let error = compile(class(MAX_PATTERN_BYTES + 1)).expect_err("too long");
    assert!(error.contains("limit of 65536"), "{error}");
    let folded = |count| format!("(?i){}", r"[\s\S]".repeat(count));
    compile(folded(20)).expect("within the limit");
    let error = compile(folded(10_000)).expect_err("too many classes");
    assert!(error.contains("limit of 500000"), "{error}");
    for unit in ["(", "{", "[[:", r"\p{", r"\pL", "a{1000}"] {
        drop(compile(unit.repeat(MAX_PATTERN_BYTES / unit.len())));
    }
}

#[test]
fn the_regular_expressions_of_an_object_are_limited_together() {
    let kinds = Kinds::built_in();
    let kind = kinds
        .find_kind("networking.istio.io/v1", "VirtualService")
        .expect("a kind");
    let service = |count, pattern: &str| {
        let matches = list(
            count,
            |it| json!({"uri": {"regex": format!("/{it}/{pattern}")}}),
        );
        json!({"metadata": {"name": "a", "namespace": "a"},
            "spec": {"hosts": ["a"], "http": [{"match": matches, "route": [{"destination": {"host": "a"}}]}]}})
    };
    let ordinary = service(1_000, "[a-z]+/.*");
    let costly = service(20_000, "a{1000}");
    assert_eq!(capped(60, 64, || validate::create(kind, &ordinary)), []);
    let errors = messages(&capped(5, 8, || validate::create(kind, &costly)));
    assert!(errors.contains("limit of 4000000"), "{errors}");
    let errors = policy(
        json!([]),
        &vec!["'a'.matches('(a{100}){100}')".to_owned(); 5_000],
    );
    assert!(errors.contains("limit of 4000000"), "{errors}");
}

#[test]
fn updating_a_long_list_with_keys_takes_linear_time() {
    let item = json!({"type": "object", "properties": {"name": {"type": "string"}, "n": {"type": "integer"}}});
    let schema = json!({"type": "array", "items": item, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
        "x-kubernetes-validations": [{"rule": "true"}]});
    let items = |n: i32| list(30_000, |it| json!({"name": format!("a{it}"), "n": n}));
    assert_eq!(check(schema, items(1), Some(items(2))), []);
}

#[test]
fn schema_errors_and_defaults_are_bounded() {
    let required = list(1_000, |it| json!(format!("field{it}")));
    let schema = json!({"type": "array", "items": {"type": "object", "required": required}});
    assert_eq!(
        check(schema, list(100_000, |_| json!({})), None).len(),
        1_000
    );

    let item = json!({"type": "object", "properties": {"a": {"type": "string", "default": "x".repeat(100_000)}}});
    let schema = Structural::read(&json!({"type": "array", "items": item}));
    let mut value = list(100_000, |_| json!({}));
    capped(10, 16, || schema.apply_defaults(&mut value));
    assert!(
        value.to_string().len() > MAX_BODY_BYTES,
        "defaulting should stop only after the object is too large to be stored"
    );
}
