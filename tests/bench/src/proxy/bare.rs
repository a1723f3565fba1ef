//! A minimal TCP forwarder that serves as the baseline for the proxy benchmark. It shows the lowest forwarding cost
//! that a process can reach under the default container seccomp profile. Any cost above this baseline is the proxy's
//! own overhead.
//!
//! The forwarder does one read and one write per message, with no routing, limits or statistics. It shares three
//! techniques with the Trireme proxy. It pauses under load to batch events, it reads all sockets before writing, and it
//! does not use BBR congestion control.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use socket2::SockRef;

use super::configuration::UPSTREAM_HTTP1;

#[derive(clap::Args)]
pub struct Options {
    port: u16,
}

const LISTENER: u64 = u64::MAX;
/// Pause after a poll that returned several messages, so that more events accumulate for the next poll. The kernel's
/// timer slack doubles the actual length of the pause.
const PAUSE: Duration = Duration::from_micros(50);
/// Buffer size, larger than any message in the benchmark.
const MESSAGE_BYTES: usize = 1024;
const EVENTS: usize = 256;

/// Forwards traffic until the process is killed. The sockets use blocking writes, but the benchmark's messages are so
/// small that a write never has to wait.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let listener = TcpListener::bind(at(options.port))?;
    let epoll = Epoll::new(EpollCreateFlags::empty())?;
    epoll.add(&listener, EpollEvent::new(EpollFlags::EPOLLIN, LISTENER))?;

    // Each pair holds a client connection and its upstream connection.
    let mut pairs: Vec<Option<[TcpStream; 2]>> = Vec::new();
    let mut events = [EpollEvent::empty(); EVENTS];
    let mut buffers = vec![[0; MESSAGE_BYTES]; EVENTS];
    let mut messages = Vec::new();
    loop {
        let count = epoll.wait(&mut events, EpollTimeout::NONE)?;
        for event in &events[..count] {
            if event.data() == LISTENER {
                let pair = [
                    listener.accept()?.0,
                    TcpStream::connect(at(UPSTREAM_HTTP1))?,
                ];
                for (number, stream) in (pairs.len() as u64 * 2..).zip(&pair) {
                    stream.set_nodelay(true)?;
                    SockRef::from(stream).set_tcp_congestion(b"reno")?;
                    let flags = EpollFlags::EPOLLIN | EpollFlags::EPOLLET;
                    epoll.add(stream, EpollEvent::new(flags, number))?;
                }
                pairs.push(Some(pair));
                continue;
            }
            let number = usize::try_from(event.data())?;
            let Some(pair) = &mut pairs[number / 2] else {
                continue;
            };
            match pair[number % 2].read(&mut buffers[messages.len()]) {
                Ok(read @ 1..) => messages.push((number, read)),
                _ => pairs[number / 2] = None,
            }
        }

        for ((number, read), buffer) in messages.drain(..).zip(&buffers) {
            if let Some(pair) = &mut pairs[number / 2]
                && pair[1 - number % 2].write_all(&buffer[..read]).is_err()
            {
                pairs[number / 2] = None;
            }
        }

        if count > 1 {
            std::thread::sleep(PAUSE);
        }
    }
}
