//! HTTP/1.1 client and server codec. It is hand-written because a proxy needs control that general libraries do not
//! offer: rejection of all ambiguous framing, no task or channel per connection, and no buffer held by an idle
//! connection.
//!
//! `httparse` parses heads. Framing, limits and the connection lifecycle are implemented here. Trailers are read and
//! dropped, as in Envoy without `enable_trailers`.

mod chunk;
pub mod client;
mod decode;
mod encode;
pub mod head;
pub mod server;
mod transport;

pub use decode::{BodyError, Decoder, Step};
pub use transport::Transport;
