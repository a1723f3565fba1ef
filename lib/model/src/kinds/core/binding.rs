//! Binding: assigns a pod to a node, like the pod's `binding` subresource. It is never stored.

use crate::kinds::row::{CREATE, Row, core};
use crate::kinds::rules::Plain;

pub static ROW: Row = Row {
    verbs: CREATE,
    ..core("Binding", "bindings", "binding", "", &Plain)
};
