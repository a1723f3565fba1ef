//! The kinds of the API group `admissionregistration.k8s.io`.

use super::RuleSet;
use super::row::{Row, STATUS, grouped};

const GROUP: &str = "admissionregistration.k8s.io";
const PACKAGE: &str = "io.k8s.api.admissionregistration.v1";

pub static MUTATING_ADMISSION_POLICY: Row = Row {
    categories: &["api-extensions"],
    namespaced: false,
    ..grouped(
        GROUP,
        PACKAGE,
        "MutatingAdmissionPolicy",
        "mutatingadmissionpolicies",
        "mutatingadmissionpolicy",
        "/registry/admissionregistration.k8s.io/mutatingadmissionpolicies",
        RuleSet::MutatingAdmissionPolicy,
    )
};

pub static MUTATING_ADMISSION_POLICY_BINDING: Row = Row {
    categories: &["api-extensions"],
    namespaced: false,
    ..grouped(
        GROUP,
        PACKAGE,
        "MutatingAdmissionPolicyBinding",
        "mutatingadmissionpolicybindings",
        "mutatingadmissionpolicybinding",
        "/registry/admissionregistration.k8s.io/mutatingadmissionpolicybindings",
        RuleSet::MutatingAdmissionPolicyBinding,
    )
};

pub static MUTATING_WEBHOOK_CONFIGURATION: Row = Row {
    categories: &["api-extensions"],
    namespaced: false,
    ..grouped(
        GROUP,
        PACKAGE,
        "MutatingWebhookConfiguration",
        "mutatingwebhookconfigurations",
        "mutatingwebhookconfiguration",
        "/registry/admissionregistration.k8s.io/mutatingwebhookconfigurations",
        RuleSet::MutatingWebhookConfiguration,
    )
};

pub static VALIDATING_ADMISSION_POLICY: Row = Row {
    categories: &["api-extensions"],
    namespaced: false,
    subresources: &[STATUS],
    ..grouped(
        GROUP,
        PACKAGE,
        "ValidatingAdmissionPolicy",
        "validatingadmissionpolicies",
        "validatingadmissionpolicy",
        "/registry/admissionregistration.k8s.io/validatingadmissionpolicies",
        RuleSet::ValidatingAdmissionPolicy,
    )
};

pub static VALIDATING_ADMISSION_POLICY_BINDING: Row = Row {
    categories: &["api-extensions"],
    namespaced: false,
    ..grouped(
        GROUP,
        PACKAGE,
        "ValidatingAdmissionPolicyBinding",
        "validatingadmissionpolicybindings",
        "validatingadmissionpolicybinding",
        "/registry/admissionregistration.k8s.io/validatingadmissionpolicybindings",
        RuleSet::ValidatingAdmissionPolicyBinding,
    )
};

pub static VALIDATING_WEBHOOK_CONFIGURATION: Row = Row {
    categories: &["api-extensions"],
    namespaced: false,
    ..grouped(
        GROUP,
        PACKAGE,
        "ValidatingWebhookConfiguration",
        "validatingwebhookconfigurations",
        "validatingwebhookconfiguration",
        "/registry/admissionregistration.k8s.io/validatingwebhookconfigurations",
        RuleSet::ValidatingWebhookConfiguration,
    )
};

pub static MUTATING_ADMISSION_POLICY_V1BETA1: Row = Row {
    version: "v1beta1",
    categories: &["api-extensions"],
    namespaced: false,
    stored: Some(&MUTATING_ADMISSION_POLICY),
    ..grouped(
        GROUP,
        "io.k8s.api.admissionregistration.v1beta1",
        "MutatingAdmissionPolicy",
        "mutatingadmissionpolicies",
        "mutatingadmissionpolicy",
        "/registry/admissionregistration.k8s.io/mutatingadmissionpolicies",
        RuleSet::MutatingAdmissionPolicyV1beta1,
    )
};

pub static MUTATING_ADMISSION_POLICY_BINDING_V1BETA1: Row = Row {
    version: "v1beta1",
    categories: &["api-extensions"],
    namespaced: false,
    stored: Some(&MUTATING_ADMISSION_POLICY_BINDING),
    ..grouped(
        GROUP,
        "io.k8s.api.admissionregistration.v1beta1",
        "MutatingAdmissionPolicyBinding",
        "mutatingadmissionpolicybindings",
        "mutatingadmissionpolicybinding",
        "/registry/admissionregistration.k8s.io/mutatingadmissionpolicybindings",
        RuleSet::MutatingAdmissionPolicyBindingV1beta1,
    )
};
