//! The kinds of the API group `authentication.k8s.io`.

use super::RuleSet;
use super::row::{Row, review};

pub static SELF_SUBJECT_REVIEW: Row = review(
    "authentication.k8s.io",
    "io.k8s.api.authentication.v1",
    "SelfSubjectReview",
    "selfsubjectreviews",
    "selfsubjectreview",
    RuleSet::SelfSubjectReview,
);

pub static TOKEN_REVIEW: Row = review(
    "authentication.k8s.io",
    "io.k8s.api.authentication.v1",
    "TokenReview",
    "tokenreviews",
    "tokenreview",
    RuleSet::TokenReview,
);
