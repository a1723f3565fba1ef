//! Runs the test CSI driver in a pod: `storage-driver NAME NODE`.

#![forbid(unsafe_code)]

use anyhow::{Result, bail};
use csi_driver::Driver;
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [name, node] = args.as_slice() else {
        bail!("usage: storage-driver NAME NODE");
    };
    let mut end = signal(SignalKind::terminate())?;
    tokio::select! {
        served = Driver::new(name, node, "/var/lib/kubelet").serve() => served,
        _ = end.recv() => Ok(()),
    }
}
