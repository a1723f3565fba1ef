//! The integration tests of the image store. They share one binary, so that the crate is linked only once.

mod build;
mod mock_registry;
mod registry;
mod support;
