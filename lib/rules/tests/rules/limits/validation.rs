//! Tests that defaulting and validation of built-in kinds take linear time in the length of every list.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;
use trireme_model::Value;
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_model::schema::tree::{Container, Field, Shape, tree};
use trireme_model::status::{MAX_CAUSES, Status};
use trireme_rules::{defaults, validate};

use super::budget::{capped, cpu_time};
use super::list;

#[test]
fn many_errors_take_linear_time_and_make_a_short_status() {
    let labels: Value = (0..30_000).map(|it| (format!("-{it}"), "")).collect();
    let object = json!({"metadata": {"name": "a", "namespace": "a", "labels": labels}});
    let status = capped(20, 64, || {
        Status::invalid(kinds::POD, "a", validate::create(kinds::POD, &object))
    });
    assert!(status.message.ends_with("more errors]"));
    let causes = status
        .details
        .as_ref()
        .and_then(|it| it["causes"].as_array());
    assert_eq!(causes.map(Vec::len), Some(MAX_CAUSES));

    // Validation ratcheting: an update ignores the errors that the stored object already has.
    let data: Value = (0..30_000).map(|it| (format!("/{it}"), "")).collect();
    let old =
        json!({"metadata": {"name": "a", "namespace": "a", "resourceVersion": "1"}, "data": data});
    assert_eq!(
        capped(30, 128, || validate::update(kinds::CONFIG_MAP, &old, &old)),
        []
    );
}

#[test]
fn errors_that_quote_a_whole_list_do_not_repeat_for_each_item() {
    let repeated = |item: &str| list(10_000, |_| json!(item));
    for (kind, spec) in [
        (kinds::SERVICE, json!({"clusterIPs": repeated("None")})),
        (
            kinds::RESOURCE_QUOTA,
            json!({"scopes": repeated("unknown")}),
        ),
    ] {
        let object = json!({"metadata": {"name": "a", "namespace": "a"}, "spec": spec});
        assert_ne!(capped(5, 32, || validate::create(kind, &object)), []);
    }
}

#[test]
fn lists_that_refer_to_each_other_take_linear_time() {
    let items = |field: &'static str, prefix: &'static str| {
        list(
            10_000,
            move |it| json!({"name": format!("{prefix}{it}"), field: format!("/{prefix}{it}")}),
        )
    };
    let claim = json!({"claimName": "a"});
    let volumes = list(
        20_000,
        |it| json!({"name": format!("{}{}", ["m", "d"][it % 2], it / 2), "persistentVolumeClaim": claim}),
    );
    let container = json!({"name": "a", "image": "a", "volumeMounts": items("mountPath", "m"), "volumeDevices": items("devicePath", "d")});
    let mut pod = json!({"metadata": {"name": "a", "namespace": "a"}, "spec": {"containers": [container], "volumes": volumes}});
    defaults::apply(kinds::POD, &mut pod);
    assert_eq!(capped(20, 64, || validate::create(kinds::POD, &pod)), []);
}

type Path = Vec<&'static Field>;

/// Collects the path of every list field reachable from a type, visiting each type once.
fn find_lists(index: usize, path: &Path, visited: &mut BTreeSet<usize>, lists: &mut Vec<Path>) {
    if !visited.insert(index) {
        return;
    }
    for field in &tree().types[index].fields {
        let path = [path.as_slice(), &[field]].concat();
        if let Shape::Struct(inner) = field.shape {
            find_lists(inner, &path, visited, lists);
        }
        if field.container == Container::List {
            lists.push(path);
        }
    }
}

/// Returns a small test value of type `shape` for use as a list item. Each `number` gives a different value.
fn item(shape: Shape, number: usize) -> Value {
    match shape {
        Shape::Struct(index) => {
            let fields = tree().types[index]
                .fields
                .iter()
                .filter(|it| it.container == Container::One);
            let scalars = fields.filter(|it| matches!(it.shape, Shape::String | Shape::Int32));
            let selected = scalars
                .enumerate()
                .filter(|(at, it)| *at < 2 || it.name.ends_with("ort") || it.name == "name");
            selected
                .map(|(_, it)| (it.name, item(it.shape, number)))
                .collect()
        }
        Shape::Int32 | Shape::Int64 => json!(number + 1),
        _ => json!(format!("a{number}")),
    }
}

/// Returns the CPU time of validating an object whose list at `path` has `count` items.
fn cost(kind: &Kind, path: &Path, count: usize) -> Duration {
    let (last, parents) = path.split_last().expect("a path");
    let mut object = json!({last.name: list(count, |it| item(last.shape, it))});
    for field in parents.iter().rev().filter(|it| !it.inline) {
        let value = match field.container {
            Container::One => object,
            Container::List => Value::Array(vec![object]),
            Container::Map => Value::from_iter([("a", object)]),
        };
        object = Value::from_iter([(field.name, value)]);
    }
    let (_, time) = cpu_time(|| {
        defaults::apply(kind, &mut object);
        validate::warnings(kind, &object);
        match path[0].name {
            "status" => validate::status_update(kind, &object, &object),
            _ => validate::update(kind, &object, &object),
        }
    });
    time
}

#[test]
fn validation_takes_linear_time_in_the_length_of_every_list() {
    const SHORT: usize = 250;
    const LONG: usize = 16 * SHORT;
    let kinds = Kinds::built_in();
    let mut visited = BTreeSet::new();
    let mut quadratic = Vec::new();
    let mut count = 0;
    for kind in [kinds::POD].into_iter().chain(kinds.all()) {
        let mut lists = Vec::new();
        if let Some(root) = tree().index(&kind.openapi_name()) {
            find_lists(root, &Vec::new(), &mut visited, &mut lists);
        }
        for path in lists {
            count += 1;
            // The long list has 16 times as many items as the short list, so a linear cost grows 16-fold and a
            // quadratic cost 256-fold. To rule out noise, a field is reported only if five runs in a row are slow.
            let is_slow = |_| {
                cost(kind, &path, LONG) > cost(kind, &path, SHORT) * 48 + Duration::from_millis(10)
            };
            if (0..5).all(is_slow) {
                let names: Vec<&str> = path.iter().map(|it| it.name).collect();
                quadratic.push(format!("{} {}", kind.kind(), names.join(".")));
            }
        }
    }
    assert!(count > 300, "only {count} lists were found");
    assert_eq!(quadratic, [""; 0]);
}
