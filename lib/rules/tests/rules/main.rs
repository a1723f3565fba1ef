//! Integration tests of defaulting, validation, encoding and input limits.

mod feature_gates;
mod golden;
mod istio_types;
mod limits;
mod odd_values;
mod parity;
mod protobuf;
mod status;
