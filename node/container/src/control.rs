//! The control socket between the agent and a child process, which is either a container's shim or an exec helper. It
//! carries JSON packets and file descriptors (`SCM_RIGHTS`).
//!
//! The socket is passed to the child process as its stdin. The agent can therefore spawn the child without calling
//! `fork` and without making any other descriptor inheritable.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use serde::{Deserialize, Serialize};

use crate::async_descriptor::AsyncDescriptor;
use crate::error::ContainerError;
use crate::exec::ExecStatus;
use crate::state::RunningState;

/// Maximum packet size. The largest packet is an error message with a few paths.
const PACKET_MAX_BYTES: usize = 64 * 1024;
/// Maximum descriptors per packet: stdin, stdout and stderr.
const PACKET_MAX_DESCRIPTORS: usize = 3;
/// Size of the ancillary data that carries the descriptors of one packet.
const ANCILLARY_BYTES: usize = rustix::cmsg_space!(ScmRights(PACKET_MAX_DESCRIPTORS));

/// The single reply in which a shim reports whether the container started.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ShimReply {
    Started(RunningState),
    Failed(ContainerError),
}

/// The messages that the helper process of an exec sends to the agent. On success it sends `Started` and later
/// `Exited`. Otherwise it sends `Failed`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HelperReply {
    /// The process has started. For a TTY exec, the packet also carries the PTY master.
    Started {
        pid: u32,
    },
    Exited(ExecStatus),
    Failed(ContainerError),
}

/// Creates a connected pair of close-on-exec `SOCK_SEQPACKET` sockets.
pub(crate) fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC,
        None,
    )?)
}

/// Sends one packet with descriptors.
pub(crate) fn send(
    socket: impl AsFd,
    packet: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); ANCILLARY_BYTES];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !ancillary.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::Error::other("too many file descriptors for one packet"));
    }
    sendmsg(
        socket,
        &[IoSlice::new(packet)],
        &mut ancillary,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}

/// Receives one packet. Returns `None` if the peer closed the connection.
pub(crate) fn receive(socket: impl AsFd) -> io::Result<Option<(Vec<u8>, Vec<OwnedFd>)>> {
    let mut packet = vec![0u8; PACKET_MAX_BYTES];
    let mut space = [MaybeUninit::uninit(); ANCILLARY_BYTES];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(
        socket,
        &mut [IoSliceMut::new(&mut packet)],
        &mut ancillary,
        RecvFlags::CMSG_CLOEXEC,
    )?;

    let mut descriptors = Vec::new();
    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            descriptors.extend(rights);
        }
    }
    if received.bytes == 0 && descriptors.is_empty() {
        return Ok(None);
    }
    packet.truncate(received.bytes);
    Ok(Some((packet, descriptors)))
}

/// The agent's end of the control socket.
pub(crate) struct ControlSocket {
    socket: AsyncDescriptor,
}

impl ControlSocket {
    pub fn new(socket: OwnedFd) -> io::Result<Self> {
        crate::terminal::set_nonblocking(&socket)?;
        Ok(ControlSocket {
            socket: AsyncDescriptor::register(socket)?,
        })
    }

    /// Sends file descriptors to the child process in a packet whose payload is `{}`. The packet always fits in the
    /// socket buffer, so the call does not need to wait.
    pub fn send_descriptors(&self, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        send(self.socket.get_ref(), b"{}", descriptors)
    }

    /// Receives and decodes the next packet. Returns `None` if the peer closed the connection. Cancel-safe.
    pub async fn receive<T: serde::de::DeserializeOwned>(
        &self,
    ) -> io::Result<Option<(T, Vec<OwnedFd>)>> {
        loop {
            let mut guard = self.socket.readable().await?;
            match guard.try_io(|inner| receive(inner.get_ref())) {
                Ok(Ok(None)) => return Ok(None),
                Ok(Ok(Some((packet, descriptors)))) => {
                    let value = serde_json::from_slice(&packet)
                        .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
                    return Ok(Some((value, descriptors)));
                }
                Ok(Err(e)) if e.kind() == io::ErrorKind::Interrupted => {}
                Ok(Err(e)) if e.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
                Ok(Err(e)) => return Err(e),
                Err(_would_block) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_preserve_boundaries_and_carry_descriptors() {
        let (one, two) = pair().expect("pair");
        let file = std::fs::File::open("/dev/null").expect("open");
        send(&one, b"first", &[file.as_fd(); 3]).expect("send");
        send(&one, b"second", &[]).expect("send");
        drop(one);
        let (packet, descriptors) = receive(&two).expect("receive").expect("packet");
        assert_eq!((packet.as_slice(), descriptors.len()), (&b"first"[..], 3));
        let (packet, descriptors) = receive(&two).expect("receive").expect("packet");
        assert_eq!((packet.as_slice(), descriptors.len()), (&b"second"[..], 0));
        assert!(receive(&two).expect("receive").is_none());
    }
}
