//! The kinds of the API group `authorization.k8s.io`.

use super::RuleSet;
use super::row::{Row, review};

const GROUP: &str = "authorization.k8s.io";
const PACKAGE: &str = "io.k8s.api.authorization.v1";

pub static LOCAL_SUBJECT_ACCESS_REVIEW: Row = Row {
    namespaced: true,
    ..review(
        GROUP,
        PACKAGE,
        "LocalSubjectAccessReview",
        "localsubjectaccessreviews",
        "localsubjectaccessreview",
        RuleSet::LocalSubjectAccessReview,
    )
};

pub static SELF_SUBJECT_ACCESS_REVIEW: Row = review(
    GROUP,
    PACKAGE,
    "SelfSubjectAccessReview",
    "selfsubjectaccessreviews",
    "selfsubjectaccessreview",
    RuleSet::SelfSubjectAccessReview,
);

pub static SELF_SUBJECT_RULES_REVIEW: Row = review(
    GROUP,
    PACKAGE,
    "SelfSubjectRulesReview",
    "selfsubjectrulesreviews",
    "selfsubjectrulesreview",
    RuleSet::SelfSubjectRulesReview,
);

pub static SUBJECT_ACCESS_REVIEW: Row = review(
    GROUP,
    PACKAGE,
    "SubjectAccessReview",
    "subjectaccessreviews",
    "subjectaccessreview",
    RuleSet::SubjectAccessReview,
);
