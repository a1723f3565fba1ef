//! The HTTP/1.1 client and server codec. It is hand-written, because general-purpose libraries lack three things that a
//! proxy needs. This codec rejects all ambiguous message framing. It needs no extra task or channel per connection. It
//! frees the buffers of idle connections.
//!
//! `httparse` parses message heads. Framing, limits and the connection lifecycle are implemented here. Trailers are
//! read and dropped, as in Envoy without `enable_trailers`.

mod chunk;
pub mod client;
mod decode;
mod encode;
pub mod head;
pub mod server;
mod transport;

pub use decode::{BodyError, Decoder, Step};
pub use transport::Transport;
