//! Integration tests of the mesh control plane, in one binary. The inputs and expected outputs of the golden tests are
//! in `tests/golden`.

mod conditions;
mod cost;
mod envoy;
mod explain;
mod golden;
mod kinds;
mod mtls;
mod properties;
mod secrets;
mod support;
