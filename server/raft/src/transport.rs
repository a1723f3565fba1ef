//! Transport: HTTP/2 connections between servers, and their round-trip times.
//!
//! A [`dial`]er opens a connection, a [`link`] reuses it for all requests to one peer, and the [`listener`] accepts the
//! connections of peers.

pub mod dial;
pub mod link;
pub mod listener;
pub mod round_trip;
