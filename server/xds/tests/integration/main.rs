//! Integration tests of the xDS server, in one binary.

mod client;
mod mesh;
mod scale;
mod secrets;
mod session;
