//! Starts the proxies under test as processes.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;

use super::configuration::{self, Ports};
use super::load::Protocol;
use super::{pinned, secure, wait_for};
use crate::process::Process;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum System {
    Trireme,
    Envoy,
    Haproxy,
    Nginx,
    Bare,
}

impl fmt::Display for System {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            System::Trireme => "trireme",
            System::Envoy => "envoy",
            System::Haproxy => "haproxy",
            System::Nginx => "nginx",
            System::Bare => "bare",
        })
    }
}

impl System {
    /// Returns true if the system supports the protocol. nginx supports HTTP/2 only towards clients, and Debian's light
    /// build has no TCP proxying.
    pub fn supports(self, protocol: Protocol) -> bool {
        match self {
            System::Trireme | System::Envoy => true,
            System::Haproxy => {
                matches!(protocol, Protocol::Http1 | Protocol::Http2 | Protocol::Tcp)
            }
            System::Nginx => protocol == Protocol::Http1,
            System::Bare => protocol == Protocol::Tcp,
        }
    }
}

/// The upstream server behind the proxies.
pub struct Upstream {
    pub http1: SocketAddr,
    _process: Process,
}

/// Returns the fixed ports on which the given proxy listens during the benchmark. No other process on the host may be
/// using them.
fn ports(system: System) -> Ports {
    let base = 21000
        + match system {
            System::Trireme => 10,
            System::Envoy => 20,
            System::Haproxy => 30,
            System::Nginx => 40,
            System::Bare => 50,
        };
    Ports {
        // The minimal baseline forwarder (`Bare`) only copies bytes and has a single port, so HTTP/1.1 requests go to
        // its TCP port.
        http1: if system == System::Bare {
            base + 2
        } else {
            base
        },
        http2: base + 1,
        tcp: base + 2,
        admin: base + 3,
        policies: base + 4,
        pair: base + 5,
        mutual: base + 6,
    }
}

/// Starts nginx as the upstream.
///
/// # Errors
/// Fails if nginx is missing or does not start.
pub fn upstream(directory: &Path, cores: &str) -> anyhow::Result<Upstream> {
    let file = directory.join("upstream.conf");
    std::fs::write(&file, configuration::upstream(directory))?;
    let mut command = pinned(cores, Path::new("nginx"));
    command
        .arg("-c")
        .arg(&file)
        .arg("-e")
        .arg(directory.join("upstream.log"));
    let mut process = Process::start(command, "the upstream (nginx)")?;
    let http1 = SocketAddr::from(([127, 0, 0, 1], configuration::UPSTREAM_HTTP1));
    wait_for(http1, &mut process)?;
    Ok(Upstream {
        http1,
        _process: process,
    })
}

pub struct Peer {
    pub system: System,
    pub process: Process,
    /// The two proxy processes for the mTLS measurements: first the server side, then the client side. They are
    /// separate from the proxy process whose memory is measured.
    pair: Vec<Process>,
    ports: Ports,
}

impl Peer {
    pub fn start(
        system: System,
        directory: &Path,
        proxy: &Path,
        envoy: &Path,
        core: usize,
    ) -> anyhow::Result<Peer> {
        let ports = ports(system);
        let core = core.to_string();
        let file = directory.join(format!("{system}.conf"));
        let command = match system {
            System::Trireme => {
                std::fs::write(&file, configuration::trireme(&ports))?;
                let mut command = pinned(&core, proxy);
                command.arg("static").arg(&file).args([
                    "--status",
                    "none",
                    "--metrics",
                    "none",
                    "--admin",
                ]);
                command.arg(format!("127.0.0.1:{}", ports.admin));
                command
            }
            System::Envoy => {
                let file = directory.join("envoy.json");
                std::fs::write(&file, configuration::envoy(&ports))?;
                let mut command = pinned(&core, envoy);
                command.arg("-c").arg(&file);
                command.args(["--concurrency", "1", "--disable-hot-restart", "-l", "error"]);
                command
            }
            System::Haproxy => {
                std::fs::write(&file, configuration::haproxy(&ports))?;
                let mut command = pinned(&core, Path::new("haproxy"));
                command.arg("-f").arg(&file).arg("-db");
                command
            }
            System::Nginx => {
                std::fs::write(&file, configuration::nginx(&ports, directory))?;
                let mut command = pinned(&core, Path::new("nginx"));
                command
                    .arg("-c")
                    .arg(&file)
                    .arg("-e")
                    .arg(directory.join("nginx.log"));
                command
            }
            System::Bare => {
                let mut command = pinned(&core, &std::env::current_exe()?);
                command.arg("proxy-bare").arg(ports.tcp.to_string());
                command
            }
        };

        let mut process = Process::start(command, &system.to_string())?;
        wait_for(
            SocketAddr::from(([127, 0, 0, 1], ports.http1)),
            &mut process,
        )?;

        let pair = match system {
            System::Trireme => secure::start(system, proxy, directory, &ports, &core)?,
            System::Envoy => secure::start(system, envoy, directory, &ports, &core)?,
            System::Haproxy | System::Nginx | System::Bare => Vec::new(),
        };
        Ok(Peer {
            pair,
            system,
            process,
            ports,
        })
    }

    /// Returns the processes whose CPU time counts for `protocol`.
    pub fn processes(&self, protocol: Protocol) -> &[Process] {
        match protocol {
            Protocol::Http1 | Protocol::Http2 | Protocol::Tcp => {
                std::slice::from_ref(&self.process)
            }
            Protocol::Policies | Protocol::Handshake => &self.pair[..1],
            Protocol::Pair => &self.pair,
        }
    }

    pub fn address(&self, protocol: Protocol) -> SocketAddr {
        let port = match protocol {
            Protocol::Http1 => self.ports.http1,
            Protocol::Http2 => self.ports.http2,
            Protocol::Tcp => self.ports.tcp,
            Protocol::Policies => self.ports.policies,
            Protocol::Pair => self.ports.pair,
            Protocol::Handshake => self.ports.mutual,
        };
        SocketAddr::from(([127, 0, 0, 1], port))
    }
}
