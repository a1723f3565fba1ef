//! Binding: gives a pod its node. The same is done at the pod's own part `binding`, and is never stored.

use crate::kinds::row::{CREATE, Row, core};
use crate::kinds::rules::Plain;

pub static ROW: Row = Row {
    verbs: CREATE,
    ..core("Binding", "bindings", "binding", "", &Plain)
};
