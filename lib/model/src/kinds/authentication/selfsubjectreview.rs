//! SelfSubjectReview: returns the identity of the requesting user.

use crate::kinds::row::{Row, review};
use crate::kinds::rules::Plain;

pub static ROW: Row = review(
    "authentication.k8s.io",
    "io.k8s.api.authentication.v1",
    "SelfSubjectReview",
    "selfsubjectreviews",
    "selfsubjectreview",
    &Plain,
);
