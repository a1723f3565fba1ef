//! Tests for admission policy evaluation, match conditions and request matching.

use serde_json::{Value, json};
use trireme_cel::{CelAuthorizer, CheckAttributes, CheckDecision};
use trireme_model::kinds::{self, Kind, Kinds};

use super::*;

/// An authorizer that only allows `get` on pods.
#[derive(Debug)]
struct GetPodsAuthorizer;

impl CelAuthorizer for GetPodsAuthorizer {
    fn decide(&self, evaluate: &CheckAttributes) -> CheckDecision {
        let allowed =
            evaluate.resource == "pods" && evaluate.verb == "get" && evaluate.account.is_none();
        CheckDecision {
            allowed,
            reason: "as it is".to_owned(),
            error: (evaluate.resource == "failing").then(|| "the webhook is down".to_owned()),
        }
    }
}

static NULL: Value = Value::Null;

/// Builds the CEL input for a request on `object`.
fn admission_input<'a>(
    object: &'a Value,
    request: &'a Value,
    params: &'a Value,
) -> AdmissionInput<'a> {
    AdmissionInput {
        object,
        old_object: &NULL,
        request,
        params,
        namespace: &NULL,
        authorizer: &GetPodsAuthorizer,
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

fn evaluate_policy(spec: Value, object: &Value) -> PolicyOutcome {
    let params = json!({"data": {"most": 3}});
    Validating::compile(&spec).evaluate(&admission_input(object, &request(), &params))
}

#[test]
fn policy_denies_request_that_fails_validation() {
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
    let outcome = evaluate_policy(spec, &deployment(5));
    let denials: Vec<(usize, &str, &str)> = outcome
        .failures
        .iter()
        .map(|failure| {
            (
                failure.index,
                failure.message.as_str(),
                failure.reason.as_str(),
            )
        })
        .collect();
    let expression = "failed expression: object.metadata.namespace != 'n'";
    assert_eq!(
        denials,
        [(0, "at most 3", "Forbidden"), (3, expression, "Invalid")]
    );
    assert_eq!(
        outcome.audit_annotations,
        [("count".to_owned(), "5".to_owned())]
    );
    assert!(outcome.annotation_errors.is_empty());
}

#[test]
fn evaluation_error_follows_failure_policy() {
    let with = |policy: &str| {
        let validations = json!([{"expression": "object.spec.missing == 1"}]);
        evaluate_policy(
            json!({"failurePolicy": policy, "validations": validations}),
            &deployment(1),
        )
    };
    let message = "expression 'object.spec.missing == 1' resulted in error: no such key: missing";
    assert_eq!(with("Fail").failures[0].message, message);
    assert!(with("Ignore").failures.is_empty());
    // An unused variable is never evaluated, so its error does not deny the request.
    let spec = json!({"variables": [{"name": "bad", "expression": "object.spec.missing"}],
        "validations": [{"expression": "true"}]});
    assert_eq!(
        evaluate_policy(spec, &deployment(1)),
        PolicyOutcome::default()
    );
}

#[test]
fn policy_cost_budget_is_enforced() {
    let long = "lists.range(1000).all(a, lists.range(1000).all(b, a + b >= 0))";
    let spec =
        json!({"failurePolicy": "Fail", "validations": vec![json!({"expression": long}); 20]});
    let denials = evaluate_policy(spec, &deployment(1)).failures;
    assert!(denials[0].message.ends_with("actual cost limit exceeded"));
    assert!(denials[19].message.contains("running out of cost budget"));
}

#[test]
fn false_condition_takes_precedence_over_error() {
    let evaluate = |conditions: Value| {
        let read = Conditions::for_webhook(&conditions);
        let object = deployment(1);
        let request = request();
        read.evaluate(&admission_input(&object, &request, &NULL))
    };
    let condition = |expression: &str| json!({"name": "x", "expression": expression});
    let failing = condition("object.missing == 1");
    assert_eq!(evaluate(json!([condition("true")])), Match::Yes);
    assert_eq!(evaluate(json!([failing, condition("false")])), Match::No);
    assert!(matches!(
        evaluate(json!([failing, condition("true")])),
        Match::Error(_)
    ));
}

#[test]
fn expressions_can_query_the_authorizer() {
    let evaluate = |expression: &str| {
        let conditions = json!([{"name": "x", "expression": expression}]);
        let object = deployment(1);
        let request = request();
        Conditions::for_webhook(&conditions).evaluate(&admission_input(&object, &request, &NULL))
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
        ("authorizer.requestResource.check('get').errored()", false),
        (
            "authorizer.group('').resource('failing').check('get').errored()",
            true,
        ),
        (
            "authorizer.group('').resource('failing').check('get').error() == 'the webhook is down'",
            true,
        ),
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
        assert_eq!(evaluate(expression), expected, "{expression}");
    }
}

fn pod() -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "labels": {"x": "y"}},
        "spec": {"containers": [{"name": "main", "image": "a"}]}})
}

fn mutated(mutation: Value) -> Result<Value, String> {
    let policy = Mutating::compile(&json!({ "mutations": [mutation] }));
    let object = pod();
    let request = request();
    policy
        .mutate(kinds::POD, &admission_input(&object, &request, &NULL))
        .map_err(|error| error.to_string())
}

fn applied(expression: &str) -> Result<Value, String> {
    mutated(
        json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}}),
    )
}

#[test]
fn apply_configuration_is_merged_into_object() {
    let result = applied(
        "Object{metadata: Object.metadata{labels: {'team': request.userInfo.username}}, spec: Object.spec{
            containers: [Object.spec.containers{name: 'side', image: 'b'}]}}",
    )
    .unwrap();
    assert_eq!(
        result["metadata"]["labels"],
        json!({"x": "y", "team": "jane"})
    );
    let containers = result["spec"]["containers"].as_array().unwrap();
    assert_eq!(containers.len(), 2);
    assert!(
        containers
            .iter()
            .any(|container| container["name"] == "side")
    );
    // Replacing an atomic list is rejected, because it would drop the entries that other writers added.
    let list = "Object{spec: Object.spec{containers: [Object.spec.containers{name: 'main', command: ['a']}]}}";
    let error = applied(list).unwrap_err();
    assert!(error.contains("may not mutate atomic arrays"), "{error}");
}

#[test]
fn json_patch_mutation_is_applied() {
    let patched = |steps: &str| {
        mutated(json!({"patchType": "JSONPatch", "jsonPatch": {"expression": steps}}))
    };
    let label =
        "JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a/b'), value: 'c'}";
    let result = patched(&format!("[{label}]")).unwrap();
    assert_eq!(result["metadata"]["labels"]["a/b"], "c");
    // A failed `test` operation skips the whole patch.
    let test = "JSONPatch{op: 'test', path: '/metadata/name', value: 'b'}";
    let unchanged = patched(&format!("[{test}, {label}]")).unwrap();
    assert_eq!(unchanged["metadata"]["labels"], json!({"x": "y"}));
    let wrong = "[JSONPatch{op: 'add', path: '/spec/unknown', value: 1}]";
    assert!(patched(wrong).unwrap_err().contains("unknown field"));
}

#[test]
fn rules_and_selectors_match_requests() {
    let constraints = |rule: Value| {
        Constraints::for_webhook(
            &json!({"rules": [rule], "objectSelector": {"matchLabels": {"x": "y"}}}),
        )
    };
    let rule = |resources: Value, scope: &str| {
        json!({"operations": ["CREATE", "UPDATE"], "apiGroups": ["", "autoscaling"], "apiVersions": ["v1"],
            "resources": resources, "scope": scope})
    };
    let matched = |rule: Value, part: &str, kinds: &[Kind]| {
        let request = Request {
            operation: "UPDATE",
            subresource: part,
            name: "a",
        };
        let found = constraints(rule).matching_kind(&request, kinds).cloned();
        found.map(|kind| kind.version().to_owned())
    };

    let pod = [kinds::POD.clone()];
    let yes = Some("v1".to_owned());
    assert_eq!(matched(rule(json!(["pods"]), "*"), "", &pod), yes);
    assert_eq!(matched(rule(json!(["*"]), "*"), "status", &pod), None);
    assert_eq!(matched(rule(json!(["pods/*"]), "*"), "status", &pod), yes);
    assert_eq!(matched(rule(json!(["pods"]), "Cluster"), "", &pod), None);

    // A rule for one API version of HorizontalPodAutoscaler also matches a request for another version, unless
    // `matchPolicy` is `Exact`.
    let scaler = [
        kinds::HORIZONTAL_POD_AUTOSCALER.clone(),
        kinds::HORIZONTAL_POD_AUTOSCALER_V1.clone(),
    ];
    let any = json!(["horizontalpodautoscalers"]);
    assert_eq!(matched(rule(any.clone(), "*"), "", &scaler), yes);

    let mut exact = json!({"rules": [rule(any, "*")], "matchPolicy": "Exact"});
    let request = Request {
        operation: "UPDATE",
        subresource: "",
        name: "a",
    };
    let read = |webhook: &Value| {
        Constraints::for_webhook(webhook)
            .matching_kind(&request, &scaler)
            .is_some()
    };
    assert!(!read(&exact));
    exact["matchPolicy"] = json!("Equivalent");
    assert!(read(&exact));

    let selects = constraints(rule(json!(["pods"]), "*"));
    let labelled = json!({"metadata": {"labels": {"x": "y"}}});
    assert_eq!(selects.selects_object(&labelled, None), Ok(true));
    assert_eq!(selects.selects_object(&NULL, Some(&labelled)), Ok(true));
    assert_eq!(
        selects.selects_object(&json!({"metadata": {}}), None),
        Ok(false)
    );
}

#[test]
fn expressions_are_type_checked_against_matched_kinds() {
    let policy = json!({"spec": {
        "matchConstraints": {"resourceRules": [
            {"apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"], "operations": ["*"]}]},
        "validations": [{"expression": "object.spec.replicas > 1 && object.metadata.namespace != 'x'"},
            {"expression": "object.spec.replicsa > 1"}, {"expression": "object.spec.replicas == 'many'"}],
    }});
    let warnings = check_types(&Kinds::built_in(), &policy);
    let paths: Vec<&Value> = warnings
        .iter()
        .map(|warning| &warning["fieldRef"])
        .collect();
    assert_eq!(
        paths,
        [
            "spec.validations[1].expression",
            "spec.validations[2].expression"
        ]
    );
    let message = warnings[0]["warning"].as_str().unwrap();
    assert!(
        message.starts_with(
            "apps/v1, Kind=Deployment: ERROR: <input>:1:12: undefined field 'replicsa'"
        )
    );
}
