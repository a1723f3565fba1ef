//! Protocol entry points without the HTTP upgrade, for tests that supply raw bytes.

use tokio::io::{AsyncRead, AsyncWrite};

use crate::spdy::Connection;
use crate::{ExecBackend, StreamOptions, spdy, websocket};

/// Serves SPDY until the client disconnects, echoing the data of every stream.
pub async fn spdy_echo<Io>(io: Io)
where
    Io: AsyncRead + AsyncWrite + Send,
{
    let (mut connection, driver) = Connection::serve(io);
    let echo = async move {
        let mut streams = Vec::new();
        while let Some(mut stream) = connection.accept().await {
            streams.push(tokio::spawn(async move {
                stream.sender.reply().await;
                while let Some(bytes) = stream.data.recv().await {
                    if stream.sender.send(bytes).await.is_err() {
                        return;
                    }
                }
                stream.sender.finish().await;
            }));
        }
        for stream in streams {
            let _ = stream.await;
        }
        connection.close().await;
    };
    tokio::join!(driver, echo);
}

/// Decodes consecutive SPDY header blocks, which share one zlib stream. Returns the number of blocks that were decoded
/// before the first error.
pub fn spdy_headers(blocks: &[&[u8]]) -> usize {
    spdy::read_headers(blocks)
}

/// Serves exec over a WebSocket whose handshake has completed.
pub async fn exec_websocket<Io, E>(io: Io, protocol: &str, options: StreamOptions, backend: E)
where
    Io: AsyncRead + AsyncWrite + Unpin + Send,
    E: ExecBackend,
{
    websocket::serve_exec(io, protocol, options, backend).await;
}
