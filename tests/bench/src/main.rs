//! Side-by-side measurements: ours and another system's, in one run on one machine.
//!
//! Absolute numbers say more about the machine than about the program; what counts are the ratios.

mod api;
mod control_plane;
mod mesh;
mod metrics;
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
#[command(name = "bench", about = "Benchmark Trireme against comparable systems")]
struct Arguments {
    #[command(subcommand)]
    what: Benchmark,
}

#[derive(Subcommand)]
enum Benchmark {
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
    if matches!(arguments.what, Benchmark::Mesh(_)) {
        // Before there is another thread, which would stay outside.
        mesh::isolate()?;
    }
    let threads = match &arguments.what {
        Benchmark::Mesh(_) | Benchmark::Node(_) | Benchmark::Proxy(_) | Benchmark::ProxyBare(_) => {
            1
        }
        Benchmark::Api(_)
        | Benchmark::Release(_)
        | Benchmark::Scheduler(_)
        | Benchmark::Store(_) => 2,
        Benchmark::StoreMember(options) => options.threads,
    };
    let mut builder = match threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = builder.worker_threads(threads).enable_all().build()?;
    match arguments.what {
        Benchmark::Api(options) => runtime.block_on(api::run(options)),
        Benchmark::Mesh(options) => runtime.block_on(mesh::run(options)),
        Benchmark::Node(options) => runtime.block_on(node::run(options)),
        Benchmark::Proxy(options) => runtime.block_on(proxy::run(options)),
        Benchmark::ProxyBare(options) => proxy::bare::run(&options),
        Benchmark::Release(options) => runtime.block_on(release::run(options)),
        Benchmark::Scheduler(options) => runtime.block_on(scheduler::run(options)),
        Benchmark::Store(options) => runtime.block_on(store::run(options)),
        Benchmark::StoreMember(options) => runtime.block_on(store::member::run(options)),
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
