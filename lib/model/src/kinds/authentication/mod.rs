//! Kinds of authentication.k8s.io: questions about who asks.

pub(super) mod selfsubjectreview;
pub(super) mod tokenreview;
