//! The control socket between the agent and a child process, which is either a container's shim or an exec helper. It
//! carries JSON packets and file descriptors (`SCM_RIGHTS`).
//!
//! The socket is passed to the child process as its stdin. The agent can therefore spawn the child without calling
//! `fork` and without making any other descriptor inheritable.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;

use crate::error::ContainerError;
use crate::exec::ExecStatus;
use crate::state::RunningState;

/// Maximum packet size. The largest packet is an error message with a few paths.
const PACKET_MAX_BYTES: usize = 64 * 1024;
/// Maximum descriptors per packet: stdin, stdout and stderr.
const PACKET_MAX_DESCRIPTORS: usize = 3;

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
    let mut fds = [0 as RawFd; 2];
    // SAFETY: `fds` has space for the two descriptors that the kernel returns.
    let result = unsafe {
        libc::socketpair(
            libc::AF_UNIX,
            libc::SOCK_SEQPACKET | libc::SOCK_CLOEXEC,
            0,
            fds.as_mut_ptr(),
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: both descriptors were just created and have no other owner.
    unsafe { Ok((OwnedFd::from_raw_fd(fds[0]), OwnedFd::from_raw_fd(fds[1]))) }
}

#[repr(C, align(8))]
struct ControlBuffer([u8; 128]);

/// Sends one packet with descriptors.
pub(crate) fn send(socket: RawFd, packet: &[u8], descriptors: &[RawFd]) -> io::Result<()> {
    let mut vector = libc::iovec {
        iov_base: packet.as_ptr() as *mut _,
        iov_len: packet.len(),
    };
    let mut buffer = ControlBuffer([0; 128]);

    // SAFETY: every pointer in the header refers to a local that outlives the
    // call, and the control buffer is large enough for three descriptors.
    unsafe {
        let mut header: libc::msghdr = std::mem::zeroed();
        header.msg_iov = &mut vector;
        header.msg_iovlen = 1;
        if !descriptors.is_empty() {
            let bytes = std::mem::size_of_val(descriptors) as u32;
            header.msg_control = buffer.0.as_mut_ptr().cast();
            header.msg_controllen = libc::CMSG_SPACE(bytes) as _;
            let message = libc::CMSG_FIRSTHDR(&header);
            (*message).cmsg_level = libc::SOL_SOCKET;
            (*message).cmsg_type = libc::SCM_RIGHTS;
            (*message).cmsg_len = libc::CMSG_LEN(bytes) as _;
            std::ptr::copy_nonoverlapping(
                descriptors.as_ptr().cast::<u8>(),
                libc::CMSG_DATA(message),
                bytes as usize,
            );
        }
        if libc::sendmsg(socket, &header, libc::MSG_NOSIGNAL) < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Receives one packet. Returns `None` if the peer closed the connection.
pub(crate) fn receive(socket: RawFd) -> io::Result<Option<(Vec<u8>, Vec<OwnedFd>)>> {
    let mut packet = vec![0u8; PACKET_MAX_BYTES];
    let mut vector = libc::iovec {
        iov_base: packet.as_mut_ptr().cast(),
        iov_len: packet.len(),
    };
    let mut buffer = ControlBuffer([0; 128]);
    let mut descriptors = Vec::new();

    // SAFETY: the header points only to locals that outlive the call. Each received descriptor is wrapped in an
    // `OwnedFd` immediately.
    let count = unsafe {
        let mut header: libc::msghdr = std::mem::zeroed();
        header.msg_iov = &mut vector;
        header.msg_iovlen = 1;
        header.msg_control = buffer.0.as_mut_ptr().cast();
        header.msg_controllen =
            libc::CMSG_SPACE((PACKET_MAX_DESCRIPTORS * size_of::<RawFd>()) as u32) as _;
        let count = libc::recvmsg(socket, &mut header, libc::MSG_CMSG_CLOEXEC);
        if count < 0 {
            return Err(io::Error::last_os_error());
        }
        let mut message = libc::CMSG_FIRSTHDR(&header);
        while !message.is_null() {
            if (*message).cmsg_level == libc::SOL_SOCKET && (*message).cmsg_type == libc::SCM_RIGHTS
            {
                let bytes = (*message).cmsg_len as usize - libc::CMSG_LEN(0) as usize;
                let data = libc::CMSG_DATA(message).cast::<RawFd>();
                for index in 0..bytes / size_of::<RawFd>() {
                    descriptors.push(OwnedFd::from_raw_fd(data.add(index).read_unaligned()));
                }
            }
            message = libc::CMSG_NXTHDR(&header, message);
        }
        count as usize
    };
    if count == 0 && descriptors.is_empty() {
        return Ok(None);
    }
    packet.truncate(count);
    Ok(Some((packet, descriptors)))
}

/// The agent's end of the control socket.
pub(crate) struct ControlSocket {
    socket: AsyncFd<OwnedFd>,
}

impl ControlSocket {
    pub fn new(socket: OwnedFd) -> io::Result<Self> {
        crate::terminal::set_nonblocking(socket.as_raw_fd())?;
        Ok(ControlSocket {
            // SAFETY: an `OwnedFd` keeps the same descriptor open for its lifetime.
            socket: unsafe { AsyncFd::register(socket)? },
        })
    }

    /// Sends file descriptors to the child process in a packet whose payload is `{}`. The packet always fits in the
    /// socket buffer, so the call does not need to wait.
    pub fn send_descriptors(&self, descriptors: &[RawFd]) -> io::Result<()> {
        send(self.socket.as_raw_fd(), b"{}", descriptors)
    }

    /// Receives and decodes the next packet. Returns `None` if the peer closed the connection. Cancel-safe.
    pub async fn receive<T: serde::de::DeserializeOwned>(
        &self,
    ) -> io::Result<Option<(T, Vec<OwnedFd>)>> {
        loop {
            let mut guard = self.socket.readable().await?;
            match guard.try_io(|inner| receive(inner.as_raw_fd())) {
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
        send(one.as_raw_fd(), b"first", &[file.as_raw_fd(); 3]).expect("send");
        send(one.as_raw_fd(), b"second", &[]).expect("send");
        drop(one);
        let (packet, descriptors) = receive(two.as_raw_fd()).expect("receive").expect("packet");
        assert_eq!((packet.as_slice(), descriptors.len()), (&b"first"[..], 3));
        let (packet, descriptors) = receive(two.as_raw_fd()).expect("receive").expect("packet");
        assert_eq!((packet.as_slice(), descriptors.len()), (&b"second"[..], 0));
        assert!(receive(two.as_raw_fd()).expect("receive").is_none());
    }
}
