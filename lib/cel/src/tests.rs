//! Tests that compile and evaluate expressions over typed data, as CRD validation rules do.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value as Json, json};

use super::*;

fn field(name: &str, shape: Shape) -> (String, Field) {
    let field = Field {
        name: name.to_owned(),
        shape: Arc::new(shape),
    };
    (escape(name).expect(name), field)
}

fn object<const N: usize>(fields: [(String, Field); N]) -> Shape {
    Shape::of(ShapeKind::Object(BTreeMap::from(fields)))
}

fn short_text() -> Shape {
    Shape {
        max_elements: 40,
        ..Shape::of(ShapeKind::String)
    }
}

fn data() -> Arc<Shape> {
    let port = object([
        field("name", short_text()),
        field("number", Shape::of(ShapeKind::Int)),
    ]);
    let merge = ListSemantics::Map(vec!["name".to_owned()]);
    let ports = Shape {
        max_elements: 10,
        ..Shape::of(ShapeKind::List(Arc::new(port), merge))
    };
    let labels = Shape::of(ShapeKind::Map(Arc::new(short_text())));
    let tags = Shape::of(ShapeKind::List(Arc::new(short_text()), ListSemantics::Set));
    Arc::new(object([
        field("replicas", Shape::of(ShapeKind::Int)),
        field("min-size", Shape::of(ShapeKind::Int)),
        field("ratio", Shape::of(ShapeKind::Double)),
        field("host", short_text()),
        field("long", Shape::of(ShapeKind::String)),
        field("limit", Shape::of(ShapeKind::IntOrString)),
        field("window", Shape::of(ShapeKind::Duration)),
        field("start", Shape::of(ShapeKind::Timestamp)),
        field("ports", ports),
        field("labels", labels),
        field("tags", tags),
    ]))
}

fn sample_object() -> Json {
    json!({"replicas": 3, "min-size": 1, "ratio": 2, "host": "db.example.com", "limit": "50%",
        "window": "1h30m", "start": "2026-01-02T03:04:05Z",
        "ports": [{"name": "http", "number": 80}, {"name": "https", "number": 443}],
        "labels": {"app": "db", "tier": "back"}, "tags": ["a", "b"]})
}

fn compiled(text: &str) -> Result<Program, crate::CompileError> {
    let shape = data();
    let variables = [("self", shape.type_of()), ("oldSelf", shape.type_of())];
    Program::compile(text, &shape, &variables)
}

/// Evaluates an expression and returns its result or error as a string.
fn value(text: &str) -> String {
    let program = compiled(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    let shape = data();
    let data = sample_object();
    let mut old = sample_object();
    old["replicas"] = json!(2);
    old["tags"] = json!(["b", "a"]);
    let read = |data| Value::from_json(data, &shape).expect("data should match the schema");
    let variables = vec![("self", read(&data)), ("oldSelf", read(&old))];
    let meter = Meter::new(1_000_000);
    match program.evaluate(variables, &meter) {
        Ok(Value::Bool(value)) => value.to_string(),
        Ok(Value::Int(number)) => number.to_string(),
        Ok(Value::String(text)) => String::from(&*text),
        Ok(other) => other.type_name().to_owned(),
        Err(EvalError::Error(error) | EvalError::NoSuchOverload(error)) => {
            format!("error: {error}")
        }
        Err(EvalError::CostLimitExceeded) => "too costly".to_owned(),
    }
}

#[test]
fn rules_evaluate_like_kubernetes() {
    for rule in [
        "self.replicas <= 5 && self.replicas >= self.min__dash__size",
        "self.replicas > oldSelf.replicas",
        "self.ratio == 2.0 && self.ratio > 1",
        "has(self.host) && !has(self.long)",
        "self.ports.all(p, p.number > 0 && p.number < 65536)",
        "self.ports.exists(p, p.name == 'http')",
        "self.ports.exists_one(p, p.number == 443)",
        "self.ports.map(p, p.name) == ['http', 'https']",
        "self.ports.filter(p, p.number > 100).size() == 1",
        "self.ports.map(p, p.number > 100, p.number * 2)[0] == 886",
        "'app' in self.labels && self.labels['app'] == 'db'",
        "self.labels.all(k, k.size() < 10)",
        "self.labels.all(k, v, k != v)",
        "self.tags == oldSelf.tags",
        "self.tags + ['a', 'c'] == ['a', 'b', 'c']",
        "type(self.limit) == string && self.limit.matches(r'^[0-9]+%$')",
        "type(self.limit) == int ? self.limit > 5 : int(self.limit.replace('%', '')) == 50",
        "self.window == duration('90m') && self.window.getHours() == 1",
        "self.start < timestamp('2026-01-02T03:04:06Z')",
        "self.start.getDayOfWeek('Europe/Berlin') == 5",
        "self.start + self.window > self.start",
        "quantity('1Gi').isGreaterThan(quantity('500Mi'))",
        "quantity('1500m').add(quantity('500m')).compareTo(quantity('2')) == 0",
        "url('https://a.example:8443/x?y=1').getPort() == '8443'",
        "url('https://a.example/x?y=1').getQuery()['y'] == ['1']",
        "isURL('https://a.example') && !isURL('../a')",
        "ip('10.0.0.1').family() == 4 && !isIP('10.0.0')",
        "cidr('10.0.0.0/8').containsIP('10.1.2.3') && !cidr('10.0.0.0/8').containsIP('11.0.0.1')",
        "cidr('10.0.0.0/8').containsCIDR('10.1.0.0/16') && string(cidr('10.0.0.0/8').ip()) == '10.0.0.0'",
        "ip.isCanonical('10.0.0.1') && !ip.isCanonical('FD00::1')",
        "semver('1.2.3').isLessThan(semver('v1.10', true))",
        "!format.dns1123Label().validate('a_b').hasValue() == false",
        "format.named('dns1123Label').value().validate('a-b') == optional.none()",
        "self.?host.orValue('none') == 'db.example.com'",
        "self.?long.hasValue() == false && self.labels[?'x'].orValue('y') == 'y'",
        "self.?host.optMap(h, h.size()).orValue(0) == 14",
        "[1, 2, 3].sum() == 6 && [3, 1].max() == 3 && ['a', 'b'].isSorted()",
        "[3, 1, 2].sort() == [1, 2, 3] && ['bb', 'a'].sortBy(e, e.size()) == ['a', 'bb']",
        "[1, 2, 2].distinct().size() == 2 && [[1], [2]].flatten() == [1, 2]",
        "lists.range(3) == [0, 1, 2] && [1, 2, 3].slice(1, 3) == [2, 3]",
        "sets.contains([1, 2], [2]) && sets.equivalent([1, 1], [1])",
        "'a,b'.split(',').join('-') == 'a-b' && 'abc'.substring(1) == 'bc'",
        "'Ab'.lowerAscii() == 'ab' && ' a '.trim() == 'a' && 'abcab'.lastIndexOf('ab') == 3",
        "'%s has %d'.format(['a', dyn(2)]) == 'a has 2'",
        "'a1b22'.findAll('[0-9]+') == ['1', '22'] && 'a1'.find('[0-9]') == '1'",
        "{'a': 1}.transformMap(k, v, v + 1) == {'a': 2}",
        // An error in one operand is ignored if the other operand determines the result.
        "self.replicas == 3 || self.labels['x'] == 'y'",
        "!(self.labels['x'] == 'y' && self.replicas == 4)",
    ] {
        assert_eq!(value(rule), "true", "{rule}");
    }
}

#[test]
fn evaluation_errors_state_the_cause() {
    for (text, error) in [
        ("self.labels['x'] == 'y'", "error: no such key: x"),
        ("self.ports[5].number == 1", "error: index out of bounds: 5"),
        ("self.replicas / 0 == 1", "error: division by zero"),
        (
            "9223372036854775807 + self.replicas > 0",
            "error: integer overflow",
        ),
        ("[].max() == 1", "error: max called on empty list"),
        (
            "dyn(self.host) < 1",
            "error: no such overload: _<_(string, int)",
        ),
    ] {
        assert_eq!(value(text), error, "{text}");
    }
}

#[test]
fn expensive_expressions_exceed_the_limit() {
    let range = "lists.range(1000)";
    let nested = format!("{range}.all(a, {range}.all(b, a + b >= 0))");
    assert_eq!(value(&nested), "too costly");
    // The limits also stop strings that repeatedly double in size, and repeated comparisons of large values.
    let doubled = (0..30).fold("'ab'".to_owned(), |text, _| {
        format!("[{text}].map(x, x + x)[0]")
    });
    assert_eq!(value(&format!("{doubled} == ''")), "too costly");
    let long = "lists.range(100000)";
    let compared = format!("[{long}].all(l, lists.range(1000).all(i, l == l))");
    assert_eq!(value(&compared), "too costly");
    assert_eq!(
        value("'a'.replace('a', 'b').replace('', 'c') == 'cbc'"),
        "true"
    );
}

#[test]
fn compile_errors_point_to_the_source() {
    let compile_error = |text: &str| compiled(text).expect_err(text).to_string();
    assert_eq!(
        compile_error("self.replicsa > 0"),
        "ERROR: <input>:1:5: undefined field 'replicsa'\n | self.replicsa > 0\n | ....^"
    );
    assert_eq!(
        compile_error("other == 1"),
        "ERROR: <input>:1:1: undeclared reference to 'other' (in container '')\n | other == 1\n | ^"
    );
    assert_eq!(
        compile_error("self.replicas +\n  self.host == 1"),
        "ERROR: <input>:1:15: found no matching overload for '_+_' applied to '(int, string)'\n | self.replicas +\n \
         | ..............^"
    );
    assert_eq!(
        compile_error("self.host.startsWith(1)"),
        "ERROR: <input>:1:21: found no matching overload for 'startsWith' applied to 'string.(int)'\n | \
         self.host.startsWith(1)\n | ....................^"
    );
    for invalid in [
        "self.host &&",
        "self.host && true",
        "['a', 1] == []",
        "self.host.matches('(')",
        "duration('soon') == self.window",
        "self.replicas.all(x, true)",
        "has(self)",
        "unknown(self)",
    ] {
        compile_error(invalid);
    }
}

#[test]
fn result_type_and_cost_are_known_statically() {
    assert_eq!(*compiled("self.host + 'a'").unwrap().result(), Type::String);
    assert!(
        compiled("self.replicas > oldSelf.replicas")
            .unwrap()
            .mentions("oldSelf")
    );
    let cost = |text: &str| compiled(text).expect(text).max_cost();
    // The estimated cost is 5: one each for the two identifiers, the two field selections and the comparison.
    assert_eq!(cost("self.replicas > oldSelf.replicas"), 5);
    // The list has at most ten ports. The cost per port consists of the field selection, the comparison and the
    // overhead of `all`.
    assert_eq!(cost("self.ports.all(p, p.number > 0)"), 2 + 10 * 6 + 1);
    // The schema does not limit the length of `tags`, so the estimated cost of a nested loop over it is very high.
    assert!(cost("self.tags.all(t, self.tags.exists(u, u == t))") > 10_000_000);
    assert!(cost("self.long.matches('^[a-z]+$')") > cost("self.host.matches('^[a-z]+$')"));
    let meter = Meter::new(1_000_000);
    let shape = data();
    let data = sample_object();
    let program = compiled("self.ports.all(p, p.number > 0)").unwrap();
    let read = Value::from_json(&data, &shape).expect("data should match the schema");
    let result = program.evaluate(vec![("self", read)], &meter);
    assert!(matches!(result, Ok(Value::Bool(true))));
    assert_eq!(meter.cost(), 2 + 2 * 6 + 1);
}

#[test]
fn constant_arguments_are_validated_at_compile_time() {
    let shape = Arc::new(object([field("namespace", short_text())]));
    let input = json!({"namespace": "a"});
    let compiled = |text| Program::compile(text, &shape, &[("self", shape.type_of())]);
    for text in [
        "self.namespace == 'a' && self.__namespace__ == 'a' && has(self.namespace)",
        "sign(quantity('-1')) == -1",
        "url('https://a/b c%2F').getEscapedPath() == '/b%20c%2F'",
        "'%s: %.1f%% of %d'.format([self.namespace, 0.5, dyn(1)]) == 'a: 0.5% of 1'",
        "string(duration('1000h')) == '3600000s'",
    ] {
        let program = compiled(text).expect(text);
        let self_value = Value::from_json(&input, &shape).expect("data should match the schema");
        let found = program.evaluate(vec![("self", self_value)], &Meter::new(1000));
        assert!(matches!(found, Ok(Value::Bool(true))), "{text}");
    }
    for (text, expected) in [
        ("int('x')", "type conversion error"),
        ("uint('+1')", "type conversion error"),
        (
            "'%d'.format([self.namespace])",
            "can only be used on integers",
        ),
        ("'%s %s'.format([1])", "too few arguments"),
        ("'%s'.format([1, 2])", "too many arguments"),
    ] {
        let message = compiled(text).expect_err(text).to_string();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn items_of_a_computed_list_have_a_bounded_cost() {
    let rule = "(has(self.tags) ? self.tags : []).exists(t, t.contains('#'))";
    let cost = |text: &str| compiled(text).expect(text).max_cost();
    assert!(cost(rule) <= cost("has(self.tags) && self.tags.exists(t, t.contains('#'))"));
}
