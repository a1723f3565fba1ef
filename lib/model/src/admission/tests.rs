use serde_json::{Value, json};
use trireme_cel::{Asked, Authority};

use super::*;
use crate::kinds::{self, Kind, Kinds};

/// Allows everybody to get pods, and nothing else.
#[derive(Debug)]
struct Pods;

impl Authority for Pods {
    fn decide(&self, asked: &Asked) -> (bool, String) {
        let allowed = asked.resource == "pods" && asked.verb == "get" && asked.account.is_none();
        (allowed, "as it is".to_owned())
    }
}

static NOTHING: Value = Value::Null;

/// What expressions are told about a request for this object.
fn told<'a>(object: &'a Value, request: &'a Value, params: &'a Value) -> Data<'a> {
    Data {
        object,
        old_object: &NOTHING,
        request,
        params,
        namespace: &NOTHING,
        authority: &Pods,
    }
}

fn deployment(replicas: u32) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a", "namespace": "n"},
        "spec": {"replicas": replicas}})
}

fn request() -> Value {
    json!({"operation": "CREATE", "name": "a", "namespace": "n", "userInfo": {"username": "jane"},
        "requestResource": {"group": "", "version": "v1", "resource": "pods"}})
}

fn judged(spec: Value, object: &Value) -> Judgement {
    let params = json!({"data": {"most": 3}});
    Validating::read(&spec).judge(&told(object, &request(), &params))
}

#[test]
fn a_policy_refuses_what_does_not_fulfil_it() {
    let spec = json!({
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "variables": [{"name": "most", "expression": "params.data.most"},
            {"name": "fits", "expression": "object.spec.replicas <= variables.most"}],
        "validations": [
            {"expression": "variables.fits", "messageExpression": "'at most ' + string(variables.most)", "reason": "Forbidden"},
            {"expression": "request.userInfo.username == 'jane'"},
            {"expression": "object.spec.replicas < 100", "message": "too many"},
            {"expression": "object.metadata.namespace != 'n'"}],
        "auditAnnotations": [{"key": "count", "valueExpression": "string(object.spec.replicas)"},
            {"key": "none", "valueExpression": "null"}],
    });
    let judgement = judged(spec, &deployment(5));
    let refusals: Vec<(usize, &str, &str)> = judgement
        .refusals
        .iter()
        .map(|it| (it.index, it.message.as_str(), it.reason.as_str()))
        .collect();
    let expression = "failed expression: object.metadata.namespace != 'n'";
    assert_eq!(
        refusals,
        [(0, "at most 3", "Forbidden"), (3, expression, "Invalid")]
    );
    assert_eq!(judgement.notes, [("count".to_owned(), "5".to_owned())]);
    assert!(judgement.faults.is_empty());
}

#[test]
fn what_cannot_be_judged_is_for_the_failure_policy() {
    let with = |policy: &str| {
        let validations = json!([{"expression": "object.spec.missing == 1"}]);
        judged(
            json!({"failurePolicy": policy, "validations": validations}),
            &deployment(1),
        )
    };
    let told = "expression 'object.spec.missing == 1' resulted in error: no such key: missing";
    assert_eq!(with("Fail").refusals[0].message, told);
    assert!(with("Ignore").refusals.is_empty());
    // Nobody is held up by a variable that nobody asks for.
    let spec = json!({"variables": [{"name": "bad", "expression": "object.spec.missing"}],
        "validations": [{"expression": "true"}]});
    assert_eq!(judged(spec, &deployment(1)), Judgement::default());
}

#[test]
fn a_policy_has_a_budget() {
    let long = "lists.range(1000).all(a, lists.range(1000).all(b, a + b >= 0))";
    let spec =
        json!({"failurePolicy": "Fail", "validations": vec![json!({"expression": long}); 20]});
    let refusals = judged(spec, &deployment(1)).refusals;
    assert!(refusals[0].message.ends_with("actual cost limit exceeded"));
    assert!(refusals[19].message.contains("running out of cost budget"));
}

#[test]
fn conditions_say_no_before_they_say_nothing() {
    let asked = |conditions: Value| {
        let read = Conditions::of_webhook(&conditions);
        let (object, request) = (deployment(1), request());
        read.ask(&told(&object, &request, &NOTHING))
    };
    let condition = |expression: &str| json!({"name": "x", "expression": expression});
    let fault = condition("object.missing == 1");
    assert_eq!(asked(json!([condition("true")])), Match::Yes);
    assert_eq!(asked(json!([fault, condition("false")])), Match::No);
    assert!(matches!(
        asked(json!([fault, condition("true")])),
        Match::Fault(_)
    ));
}

#[test]
fn permissions_are_asked_for() {
    let asked = |expression: &str| {
        let conditions = json!([{"name": "x", "expression": expression}]);
        let (object, request) = (deployment(1), request());
        Conditions::of_webhook(&conditions).ask(&told(&object, &request, &NOTHING))
    };
    for (expression, allowed) in [
        (
            "authorizer.group('').resource('pods').check('get').allowed()",
            true,
        ),
        (
            "authorizer.group('').resource('nodes').check('get').allowed()",
            false,
        ),
        ("authorizer.requestResource.check('get').allowed()", true),
        (
            "authorizer.requestResource.check('get').reason() == 'as it is'",
            true,
        ),
        (
            "authorizer.serviceAccount('a', 'b').group('').resource('pods').check('get').allowed()",
            false,
        ),
    ] {
        let expected = if allowed { Match::Yes } else { Match::No };
        assert_eq!(asked(expression), expected, "{expression}");
    }
}

fn pod() -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "labels": {"x": "y"}},
        "spec": {"containers": [{"name": "main", "image": "a"}]}})
}

fn mutated(mutation: Value) -> Result<Value, String> {
    let policy = Mutating::read(&json!({ "mutations": [mutation] }));
    let (object, request) = (pod(), request());
    policy
        .mutate(kinds::POD, &told(&object, &request, &NOTHING))
        .map_err(|error| error.to_string())
}

fn applied(expression: &str) -> Result<Value, String> {
    mutated(
        json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}}),
    )
}

#[test]
fn a_configuration_is_merged_into_the_object() {
    let made = applied(
        "Object{metadata: Object.metadata{labels: {'team': request.userInfo.username}}, spec: Object.spec{
            containers: [Object.spec.containers{name: 'side', image: 'b'}]}}",
    )
    .unwrap();
    assert_eq!(
        made["metadata"]["labels"],
        json!({"x": "y", "team": "jane"})
    );
    let containers = made["spec"]["containers"].as_array().unwrap();
    assert_eq!(containers.len(), 2);
    assert!(containers.iter().any(|it| it["name"] == "side"));
    // Replacing a list as a whole would lose what others have put there.
    let list = "Object{spec: Object.spec{containers: [Object.spec.containers{name: 'main', command: ['a']}]}}";
    let refused = applied(list).unwrap_err();
    assert!(
        refused.contains("may not mutate atomic arrays"),
        "{refused}"
    );
}

#[test]
fn a_patch_is_made_of_steps() {
    let patched = |steps: &str| {
        mutated(json!({"patchType": "JSONPatch", "jsonPatch": {"expression": steps}}))
    };
    let label =
        "JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a/b'), value: 'c'}";
    let made = patched(&format!("[{label}]")).unwrap();
    assert_eq!(made["metadata"]["labels"]["a/b"], "c");
    // Who tests for something else means another object.
    let test = "JSONPatch{op: 'test', path: '/metadata/name', value: 'b'}";
    let unchanged = patched(&format!("[{test}, {label}]")).unwrap();
    assert_eq!(unchanged["metadata"]["labels"], json!({"x": "y"}));
    let wrong = "[JSONPatch{op: 'add', path: '/spec/unknown', value: 1}]";
    assert!(patched(wrong).unwrap_err().contains("unknown field"));
}

#[test]
fn rules_say_what_is_meant() {
    let constraints = |rule: Value| {
        Constraints::of_webhook(
            &json!({"rules": [rule], "objectSelector": {"matchLabels": {"x": "y"}}}),
        )
    };
    let rule = |resources: Value, scope: &str| {
        json!({"operations": ["CREATE", "UPDATE"], "apiGroups": ["", "autoscaling"], "apiVersions": ["v1"],
            "resources": resources, "scope": scope})
    };
    let meant = |rule: Value, part: &str, kinds: &[Kind]| {
        let request = Request {
            operation: "UPDATE",
            subresource: part,
            name: "a",
        };
        let found = constraints(rule).kind(&request, kinds).cloned();
        found.map(|kind| kind.version().to_owned())
    };
    let pod = [kinds::POD.clone()];
    let yes = Some("v1".to_owned());
    assert_eq!(meant(rule(json!(["pods"]), "*"), "", &pod), yes);
    assert_eq!(meant(rule(json!(["*"]), "*"), "status", &pod), None);
    assert_eq!(meant(rule(json!(["pods/*"]), "*"), "status", &pod), yes);
    assert_eq!(meant(rule(json!(["pods"]), "Cluster"), "", &pod), None);
    // The same objects in another version.
    let scaler = [
        kinds::HORIZONTAL_POD_AUTOSCALER.clone(),
        kinds::HORIZONTAL_POD_AUTOSCALER_V1.clone(),
    ];
    let any = json!(["horizontalpodautoscalers"]);
    assert_eq!(meant(rule(any.clone(), "*"), "", &scaler), yes);
    let mut exact = json!({"rules": [rule(any, "*")], "matchPolicy": "Exact"});
    let request = Request {
        operation: "UPDATE",
        subresource: "",
        name: "a",
    };
    let read = |webhook: &Value| {
        Constraints::of_webhook(webhook)
            .kind(&request, &scaler)
            .is_some()
    };
    assert!(!read(&exact));
    exact["matchPolicy"] = json!("Equivalent");
    assert!(read(&exact));
    let selects = constraints(rule(json!(["pods"]), "*"));
    let labelled = json!({"metadata": {"labels": {"x": "y"}}});
    assert_eq!(selects.selects_object(&labelled, None), Ok(true));
    assert_eq!(selects.selects_object(&NOTHING, Some(&labelled)), Ok(true));
    assert_eq!(
        selects.selects_object(&json!({"metadata": {}}), None),
        Ok(false)
    );
}

#[test]
fn types_are_checked_against_the_kinds_that_are_named() {
    let policy = json!({"spec": {
        "matchConstraints": {"resourceRules": [
            {"apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"], "operations": ["*"]}]},
        "validations": [{"expression": "object.spec.replicas > 1 && object.metadata.namespace != 'x'"},
            {"expression": "object.spec.replicsa > 1"}, {"expression": "object.spec.replicas == 'many'"}],
    }});
    let warnings = check_types(&Kinds::built_in(), &policy);
    let places: Vec<&Value> = warnings.iter().map(|it| &it["fieldRef"]).collect();
    assert_eq!(
        places,
        [
            "spec.validations[1].expression",
            "spec.validations[2].expression"
        ]
    );
    let told = warnings[0]["warning"].as_str().unwrap();
    assert!(
        told.starts_with(
            "apps/v1, Kind=Deployment: ERROR: <input>:1:12: undefined field 'replicsa'"
        )
    );
}
