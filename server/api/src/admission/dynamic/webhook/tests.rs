//! Tests for admission webhook response handling.

use super::*;

fn admission_review(version: &str, response: Value) -> Value {
    json!({"apiVersion": format!("admission.k8s.io/{version}"), "kind": REVIEW, "response": response})
}

fn read(version: &str, review: Value, mutating: bool) -> Result<Value, InvalidResponse> {
    response(review, version, "u", mutating)
}

#[test]
fn response_must_match_request() {
    let valid = json!({"uid": "u", "allowed": true});
    assert!(read("v1", admission_review("v1", valid.clone()), true).is_ok());
    let error_for =
        |review: Value, mutating: bool| read("v1", review, mutating).unwrap_err().to_string();
    assert_eq!(
        error_for(
            admission_review("v1", json!({"uid": "x", "allowed": true})),
            true
        ),
        "expected response.uid=\"u\", got \"x\""
    );
    assert_eq!(
        error_for(admission_review("v1beta1", valid), true),
        "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got admission.k8s.io/v1beta1, \
         Kind=AdmissionReview"
    );
    assert_eq!(
        error_for(admission_review("v1", Value::Null), true),
        "webhook response was absent"
    );

    let patch = STANDARD.encode("[]");
    assert_eq!(
        error_for(
            admission_review("v1", json!({"uid": "u", "patch": patch})),
            true
        ),
        "webhook returned response.patch but not response.patchType"
    );

    let typed = json!({"uid": "u", "patch": patch, "patchType": "JSONPatch"});
    assert_eq!(
        error_for(admission_review("v1", typed), false),
        "validating webhook may not return response.patch"
    );

    // v1beta1 responses may omit the type, `uid` and `patchType`.
    let old =
        json!({"response": {"allowed": true, "patch": STANDARD.encode("[{\"op\": \"test\"}]")}});
    assert_eq!(
        read("v1beta1", old, true).unwrap()["patch"][0]["op"],
        "test"
    );
}

#[test]
fn rejection_names_the_webhook() {
    let error_for = |result: Value| {
        let status = rejection_status("a.example.com", &result);
        (status.code, status.message)
    };
    let denied = "admission webhook \"a.example.com\" denied the request";
    assert_eq!(
        error_for(json!({"message": "no", "code": 200})),
        (400, format!("{denied}: no"))
    );
    assert_eq!(
        error_for(json!({"reason": "Invalid", "code": 422})),
        (422, format!("{denied}: Invalid"))
    );
    assert_eq!(
        error_for(Value::Null),
        (400, format!("{denied} without explanation"))
    );
}
