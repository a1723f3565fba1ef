//! What passing bytes on costs at the least where a program waits for its sockets in the usual way: one read and one write for
//! each message, and no decision, limit or statistic. What a proxy takes beyond this is its own.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use super::configuration::UPSTREAM_HTTP1;

#[derive(clap::Args)]
pub struct Options {
    port: u16,
}

const LISTENER: u64 = u64::MAX;

/// Serves until it is ended. Its writes wait, which those of the benchmark's small messages never have to.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let listener = TcpListener::bind(at(options.port))?;
    let epoll = Epoll::new(EpollCreateFlags::empty())?;
    epoll.add(&listener, EpollEvent::new(EpollFlags::EPOLLIN, LISTENER))?;
    // A client's connection and its upstream's lie side by side.
    let mut pairs: Vec<Option<[TcpStream; 2]>> = Vec::new();
    let (mut events, mut buffer) = ([EpollEvent::empty(); 256], vec![0; 64 * 1024]);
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
            let read = pair[number % 2].read(&mut buffer).unwrap_or(0);
            if read == 0 || pair[1 - number % 2].write_all(&buffer[..read]).is_err() {
                pairs[number / 2] = None;
            }
        }
    }
}
