//! Kinds of the group `apiextensions.k8s.io`.

pub(super) mod customresourcedefinition;
