//! Kinds of the group `authorization.k8s.io`: access reviews.

pub(super) mod localsubjectaccessreview;
pub(super) mod selfsubjectaccessreview;
pub(super) mod selfsubjectrulesreview;
pub(super) mod subjectaccessreview;
