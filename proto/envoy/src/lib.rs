//! Envoy's messages, as far as anything here reads or writes them.
//!
//! In: `envoy.txt`, the names, numbers and types of their fields, which `generate.py` takes from Envoy's own sources;
//! it also says which messages are wanted. Out: their types under the names that protobuf's packages give them, the
//! services that configuration and limits come by, and [`DESCRIPTORS`].
//!
//! `others.txt`, written by hand, has the few fields that a proxy uses of Istio's statistics, OpenTelemetry's spans and
//! SPIFFE's Workload API.
//!
//! Invariant: a message of Envoy's has every field here, so that whatever is set can be seen. Where nothing looks
//! into a field's own message, the field holds that message's bytes.
//!
//! Not here: what the fields mean (`trireme-xds`).

#![forbid(unsafe_code)]
#![allow(clippy::all, reason = "the code is made by prost")]

include!(concat!(env!("OUT_DIR"), "/envoy.rs"));

/// The same as an encoded `google.protobuf.FileDescriptorSet`, for tools that read messages they do not know.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/envoy.bin"));
