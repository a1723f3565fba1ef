//! Kinds of the group `policy`.

pub(super) mod poddisruptionbudget;
