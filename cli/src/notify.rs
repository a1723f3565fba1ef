//! systemd readiness notification (`sd_notify(3)`), which `systemctl start` waits for.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;

use tokio::sync::Notify;

/// Returns a `Notify` that the server or node agent triggers when it is ready. A background task then sends `READY=1`
/// to systemd. If the process does not run under systemd, triggering the `Notify` has no effect.
pub fn ready() -> Arc<Notify> {
    warn_about_watchdog();

    let is_ready = Arc::new(Notify::new());
    if let Some(socket) = std::env::var("NOTIFY_SOCKET")
        .ok()
        .filter(|path| !path.is_empty())
    {
        let is_ready = is_ready.clone();
        tokio::spawn(async move {
            is_ready.notified().await;
            if let Err(error) = send_ready(&socket) {
                tracing::warn!(%error, socket, "failed to send the readiness notification to systemd");
            }
        });
    }
    is_ready
}

/// Warns if the unit sets `WatchdogSec=`, because Trireme sends no keep-alive notifications.
fn warn_about_watchdog() {
    if std::env::var_os("WATCHDOG_USEC").is_some() {
        tracing::warn!(
            "the systemd watchdog is not supported, so systemd will kill this process when it expires; \
             remove WatchdogSec= from the unit"
        );
    }
}

fn send_ready(socket: &str) -> std::io::Result<()> {
    let address = match socket.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address)?;
    Ok(())
}
