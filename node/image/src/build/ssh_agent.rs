//! SSH agent forwarding (`RUN --mount=type=ssh`). The step gets its own socket, because the agent's socket has the wrong
//! owner and the agent rejects connections from other users.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

use futures_util::{StreamExt, stream};
use tokio::net::{UnixListener, UnixStream};

use super::scratch::{CONTENT, Scratch};

/// Maximum number of concurrent connections to the agent, which bounds the open files. Further connections wait.
const MAX_CONNECTIONS: usize = 128;

/// Creates a socket as the content of `scratch`. The returned future forwards its connections to `agent`.
pub(super) fn forward(
    scratch: &Scratch,
    agent: PathBuf,
) -> io::Result<impl Future<Output = ()> + use<>> {
    // The path of the directory may exceed the 108 bytes of a socket address.
    let directory = File::open(scratch.path())?;
    let listener =
        UnixListener::bind(format!("/proc/self/fd/{}/{CONTENT}", directory.as_raw_fd()))?;
    let clients = stream::poll_fn(move |context| listener.poll_accept(context).map(Result::ok));
    Ok(
        clients.for_each_concurrent(MAX_CONNECTIONS, move |(mut client, _)| {
            let connecting = UnixStream::connect(agent.clone());
            async move {
                match connecting.await {
                    // The client reports a broken connection itself.
                    Ok(mut agent) => {
                        _ = tokio::io::copy_bidirectional(&mut client, &mut agent).await
                    }
                    Err(error) => tracing::warn!(%error, "failed to connect to the SSH agent"),
                }
            }
        }),
    )
}
