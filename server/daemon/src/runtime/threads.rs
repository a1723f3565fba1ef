//! Moves CPU-bound work off the API server's runtime.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinError;

/// The stack size of every thread that validates objects or evaluates CEL, which is as large as a main thread's. Both
/// recurse as deeply as the input is nested. In an unoptimized build, an expression at the nesting limit alone needs more
/// than the default of 2 MiB. Only the pages that a thread touches use memory.
pub const STACK_BYTES: usize = 8 << 20;

/// When the CPUs are saturated, a thread of the controllers gets a third of the time of an API or Raft thread.
const NICE_INCREMENT: i32 = 5;

/// The runtime of the controllers' writes. It outlives each leadership, because a write can open a connection to a
/// webhook or a peer that later requests share.
static WRITE_RUNTIME: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| {
    let workers = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2));

    Builder::new_multi_thread()
        .on_thread_start(lower_priority(NICE_INCREMENT)?)
        .worker_threads(workers)
        .thread_name("controllers")
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build()
});

/// Returns a hook that gives a new thread a nice value `increment` above the caller's.
pub(crate) fn lower_priority(increment: i32) -> std::io::Result<impl Fn()> {
    let nice = rustix::process::getpriority_process(None)? + increment;
    // On Linux, this sets the priority of the calling thread only. If it fails, the thread keeps the normal priority.
    Ok(move || _ = rustix::process::setpriority_process(None, nice))
}

/// Runs `task` on a new thread of `WRITE_RUNTIME`.
pub(crate) async fn on_own_thread<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    if IS_SINGLE_THREADED.load(Ordering::Relaxed) {
        return Some(task.await);
    }
    let runtime = match &*WRITE_RUNTIME {
        Ok(runtime) => runtime.handle().clone(),
        Err(error) => {
            tracing::warn!(%error, "failed to start the controllers' runtime; sharing that of the API server");
            Handle::current()
        }
    };
    resume_panic(
        runtime
            .spawn_blocking(|| Handle::current().block_on(task))
            .await,
    )
}

/// Propagates a task's panic to the caller. A panic is a bug, and the process must not keep running while one of its
/// tasks has stopped.
pub(crate) fn resume_panic<T>(joined: Result<T, JoinError>) -> Option<T> {
    match joined {
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        joined => joined.ok(),
    }
}

static IS_SINGLE_THREADED: AtomicBool = AtomicBool::new(false);

/// Keeps all work of this process on the caller's thread, as a deterministic simulation requires.
pub fn use_single_thread() {
    IS_SINGLE_THREADED.store(true, Ordering::Relaxed);
}

/// Runs `work` on the blocking thread pool. Returns `None` if the runtime is shutting down.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    match IS_SINGLE_THREADED.load(Ordering::Relaxed) {
        true => Some(work()),
        false => resume_panic(tokio::task::spawn_blocking(work).await),
    }
}
