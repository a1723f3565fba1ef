//! A thread with its own runtime, for tasks whose latency must not include the time that they wait for the hollow nodes.

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

pub struct RuntimeThread {
    pub runtime: Handle,
    /// The thread exits when this is dropped.
    _stop: oneshot::Sender<()>,
}

impl RuntimeThread {
    pub fn start() -> std::io::Result<RuntimeThread> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = oneshot::channel();
        let thread = RuntimeThread {
            runtime: runtime.handle().clone(),
            _stop: stop,
        };
        std::thread::spawn(move || runtime.block_on(stopped));
        Ok(thread)
    }
}
