//! Tests for parsing Envoy resources, including the error messages for rejected resources.

mod clusters;
mod endpoints;
mod fixtures;
mod listeners;
mod resources;
mod routes;
