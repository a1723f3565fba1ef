//! Restores the directory `network`, without which the standby and the next agent could not continue the data plane.

use super::handover;
use crate::host::drift::{self, Check, POLL_INTERVAL, Repair, Resource};
use crate::network::checkpoint;
use crate::network::host::HostNetwork;
use rustix::fs::inotify::WatchFlags;
use std::io;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};

#[derive(Clone)]
pub(super) struct Directory {
    pub data: PathBuf,
    pub host: Arc<HostNetwork>,
    /// The socket at which the next agent asks the standby process for a handover.
    pub listener: watch::Sender<Arc<UnixListener>>,
}

impl Directory {
    /// Writes the checkpoints again and replaces the socket if they have been deleted. Blocks.
    pub fn restore(&self, repairs: &mut Vec<Repair>) -> io::Result<()> {
        // A data directory without a key belongs to a node that has left.
        if !self.data.join("tls").exists() {
            return Ok(());
        }

        if !handover::at_socket(&self.data, |path| std::fs::exists(path))? {
            self.listener.send_replace(handover::listen(&self.data)?);
            let subject = "the socket of the standby process".to_owned();
            repairs.push(Repair::new(Resource::Directory, subject));
        }
        self.host.restore_checkpoints(repairs)
    }

    /// Restores the directory whenever something in it is deleted. Never returns.
    pub async fn keep_restored(self, outcomes: mpsc::Sender<drift::Outcome>) {
        // Every checkpoint is renamed into place, so a file that is moved away is only found by polling.
        let watched = [
            (self.data.clone(), drift::ENTRY_CHANGES),
            (self.data.join(checkpoint::DIRECTORY), WatchFlags::DELETE),
        ];
        let check = Check::new("the directory network", move |repairs| {
            Ok(self.restore(repairs)?)
        });
        let trigger = check.trigger();
        let watch = async {
            let error = drift::watch_directories(&watched, &trigger).await;
            tracing::error!(%error, "failed to watch the directory network");
        };
        tokio::join!(check.every(POLL_INTERVAL).run(outcomes), watch);
    }
}
