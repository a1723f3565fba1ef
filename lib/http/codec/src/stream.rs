//! The byte stream on which a connection is served.

use std::any::Any;

use tokio::io::{AsyncRead, AsyncWrite};

/// A byte stream over any transport.
pub trait Io: AsyncRead + AsyncWrite + Unpin + Any {}
impl<T: AsyncRead + AsyncWrite + Unpin + Any> Io for T {}

/// A type-erased connection. The cost of dynamic dispatch is negligible compared with the system call that each read or
/// write makes.
pub type Stream = Box<dyn Io>;
