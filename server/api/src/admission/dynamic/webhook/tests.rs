use super::*;

fn answer(version: &str, response: Value) -> Value {
    json!({"apiVersion": format!("admission.k8s.io/{version}"), "kind": REVIEW, "response": response})
}

fn read(version: &str, answered: Value, changes: bool) -> Result<Value, String> {
    response(answered, version, "u", changes)
}

#[test]
fn only_an_answer_to_the_question_counts() {
    let good = json!({"uid": "u", "allowed": true});
    assert!(read("v1", answer("v1", good.clone()), true).is_ok());
    let told = |answered: Value, changes: bool| read("v1", answered, changes).unwrap_err();
    assert_eq!(
        told(answer("v1", json!({"uid": "x", "allowed": true})), true),
        "expected response.uid=\"u\", got \"x\""
    );
    assert_eq!(
        told(answer("v1beta1", good), true),
        "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got admission.k8s.io/v1beta1, \
         Kind=AdmissionReview"
    );
    assert_eq!(
        told(answer("v1", Value::Null), true),
        "webhook response was absent"
    );
    let patch = STANDARD.encode("[]");
    assert_eq!(
        told(answer("v1", json!({"uid": "u", "patch": patch})), true),
        "webhook returned response.patch but not response.patchType"
    );
    let typed = json!({"uid": "u", "patch": patch, "patchType": "JSONPatch"});
    assert_eq!(
        told(answer("v1", typed), false),
        "validating webhook may not return response.patch"
    );
    // Webhooks of old say less.
    let old =
        json!({"response": {"allowed": true, "patch": STANDARD.encode("[{\"op\": \"test\"}]")}});
    assert_eq!(
        read("v1beta1", old, true).unwrap()["patch"][0]["op"],
        "test"
    );
}

#[test]
fn a_refusal_is_told_in_the_name_of_who_refuses() {
    let told = |result: Value| {
        let status = refusal("a.example.com", &result);
        (status.code, status.message)
    };
    let denied = "admission webhook \"a.example.com\" denied the request";
    assert_eq!(
        told(json!({"message": "no", "code": 200})),
        (400, format!("{denied}: no"))
    );
    assert_eq!(
        told(json!({"reason": "Invalid", "code": 422})),
        (422, format!("{denied}: Invalid"))
    );
    assert_eq!(
        told(Value::Null),
        (400, format!("{denied} without explanation"))
    );
}
