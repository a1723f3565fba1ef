//! Side-by-side measurements: ours and another system's, in one run on one machine.
//!
//! Absolute numbers say more about the machine than about the program; what counts are the ratios.

mod api;
mod control_plane;
mod figures;
mod mesh;
mod node;
mod process;
mod proxy;
mod release;
mod scheduler;
mod store;

use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(name = "bench", about = "Measures Trireme beside its peers")]
struct Arguments {
    #[command(subcommand)]
    what: What,
}

#[derive(Subcommand)]
enum What {
    /// Kubernetes' API on three real servers: writes, lists, watches, discovery, memory.
    Api(api::Options),
    /// The mesh at size: real servers, a hundred real proxies, up to thousands of services.
    Mesh(mesh::Options),
    /// Pods, agent and shims on a node of a real cluster; containers beside crun and runc.
    Node(node::Options),
    /// Our proxy beside Envoy, haproxy and nginx.
    Proxy(proxy::Options),
    /// The least that passes bytes on, started by `proxy`.
    #[command(hide = true)]
    ProxyBare(proxy::bare::Options),
    /// The released program beside today's: writes, lists, memory and doing nothing.
    Release(release::Options),
    /// Pods that get nodes in a large cluster, bound and durable.
    Scheduler(scheduler::Options),
    /// Replicated writes with fsync: three members of ours beside three of etcd.
    Store(store::Options),
    /// One of our members, started by `store`.
    #[command(hide = true)]
    StoreMember(store::member::Options),
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    if matches!(arguments.what, What::Mesh(_)) {
        // Before there is another thread, which would stay outside.
        mesh::isolate()?;
    }
    let threads = match &arguments.what {
        What::Mesh(_) | What::Node(_) | What::Proxy(_) | What::ProxyBare(_) => 1,
        What::Api(_) | What::Release(_) | What::Scheduler(_) | What::Store(_) => 2,
        What::StoreMember(options) => options.threads,
    };
    let mut builder = match threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = builder.worker_threads(threads).enable_all().build()?;
    match arguments.what {
        What::Api(options) => runtime.block_on(api::run(options)),
        What::Mesh(options) => runtime.block_on(mesh::run(options)),
        What::Node(options) => runtime.block_on(node::run(options)),
        What::Proxy(options) => runtime.block_on(proxy::run(options)),
        What::ProxyBare(options) => proxy::bare::run(&options),
        What::Release(options) => runtime.block_on(release::run(options)),
        What::Scheduler(options) => runtime.block_on(scheduler::run(options)),
        What::Store(options) => runtime.block_on(store::run(options)),
        What::StoreMember(options) => runtime.block_on(store::member::run(options)),
    }
}

/// Whatever is under way is dropped, and removes what it has made, when somebody interrupts or terminates it.
async fn until_interrupted<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        done = work => done,
        _ = interrupt.recv() => anyhow::bail!("interrupted"),
        _ = terminate.recv() => anyhow::bail!("terminated"),
    }
}
