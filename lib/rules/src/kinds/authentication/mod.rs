//! Kinds of the group `authentication.k8s.io`: reviews that return a user's identity.

pub(super) mod tokenreview;
