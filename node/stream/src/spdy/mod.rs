//! SPDY/3.1 server for Kubernetes clients, which open multiple streams over one upgraded connection. See
//! <https://www.chromium.org/spdy/spdy-protocol/spdy-protocol-draft3-1/>.
//!
//! Kubernetes' SPDY library neither sends nor honors WINDOW_UPDATE frames. This server sends WINDOW_UPDATE frames for
//! the data that it receives, but it enforces the peer's window only after the peer has sent a WINDOW_UPDATE frame
//! itself.

mod connection;
#[cfg(test)]
pub(crate) mod conversation;
mod frame;
mod header;
mod stream;

pub(crate) use connection::Connection;
pub(crate) use stream::{Stream, StreamSender};

/// Decodes header blocks in order and returns the number of blocks that were decoded before the first error.
pub(crate) fn read_headers(blocks: &[&[u8]]) -> usize {
    let mut decoder = header::Decoder::new();
    let read = |block: &&&[u8]| decoder.decode(block).is_ok();
    blocks.iter().take_while(read).count()
}
