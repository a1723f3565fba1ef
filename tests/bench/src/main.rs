//! Benchmarks that compare Trireme with other systems in a single run on one host.
//!
//! Absolute numbers depend mostly on the hardware, so the ratios are the meaningful result.

mod api;
mod control_plane;
mod isolation;
mod mesh;
mod metrics;
mod node;
mod process;
mod proxy;
mod release;
mod scale;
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
    /// Compare the idle CPU and memory of real node agents in a large and a small cluster.
    Agents(node::agents::Options),
    /// Benchmark the Kubernetes API on three servers: writes, lists, watches, discovery and memory.
    Api(api::Options),
    /// Benchmark the mesh at scale, with real servers, 100 proxies and thousands of Services.
    Mesh(mesh::Options),
    /// Benchmark pod startup, the node agent and shims, and compare container startup with crun and runc.
    Node(node::Options),
    /// Compare the proxy with Envoy, HAProxy and nginx.
    Proxy(proxy::Options),
    /// Run a minimal TCP forwarder (started by `proxy`).
    #[command(hide = true)]
    ProxyBare(proxy::bare::Options),
    /// Compare the current binary with a released one: writes, lists, memory and idle CPU.
    Release(release::Options),
    /// Compare the whole control plane with Kubernetes and etcd, under the load of many hollow nodes and pods.
    Scale(scale::Options),
    /// Benchmark scheduling in a large cluster, including the time to persist each pod's binding to its node.
    Scheduler(scheduler::Options),
    /// Compare the etcd API of three servers with a three-member etcd cluster.
    Store(store::Options),
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    // This must precede the runtime, whose threads would stay in the original namespaces.
    match &arguments.what {
        Benchmark::Mesh(_) => mesh::isolate()?,
        Benchmark::Scale(options) if options.join_agent => isolation::enter("scale")?,
        _ => {}
    }

    let threads = match &arguments.what {
        Benchmark::Agents(_)
        | Benchmark::Mesh(_)
        | Benchmark::Node(_)
        | Benchmark::Proxy(_)
        | Benchmark::ProxyBare(_)
        | Benchmark::Scale(_)
        | Benchmark::Store(_) => 1,
        Benchmark::Api(_) | Benchmark::Release(_) | Benchmark::Scheduler(_) => 2,
    };
    let mut builder = match threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = builder.worker_threads(threads).enable_all().build()?;
    match arguments.what {
        Benchmark::Agents(options) => runtime.block_on(node::agents::run(options)),
        Benchmark::Api(options) => runtime.block_on(api::run(options)),
        Benchmark::Mesh(options) => runtime.block_on(mesh::run(options)),
        Benchmark::Node(options) => runtime.block_on(node::run(options)),
        Benchmark::Proxy(options) => runtime.block_on(proxy::run(options)),
        Benchmark::ProxyBare(options) => proxy::bare::run(&options),
        Benchmark::Release(options) => runtime.block_on(release::run(options)),
        Benchmark::Scale(options) => runtime.block_on(scale::run(options)),
        Benchmark::Scheduler(options) => runtime.block_on(scheduler::run(options)),
        Benchmark::Store(options) => {
            tokio::task::LocalSet::new().block_on(&runtime, store::run(options))
        }
    }
}

/// Runs `work` until it completes, or until SIGINT or SIGTERM arrives. On a signal, `work` is dropped, which cleans up
/// its resources.
async fn until_interrupted<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        done = work => done,
        _ = interrupt.recv() => anyhow::bail!("interrupted"),
        _ = terminate.recv() => anyhow::bail!("terminated"),
    }
}
