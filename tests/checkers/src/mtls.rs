//! What holds in a mesh that asks for mutual TLS everywhere, whatever is rolled out, rotated or cut off: nothing travels
//! in the clear, a request reaches only whom it is for, its server is told truly who calls, and no certificate runs out
//! while a quorum of servers lives. While a mesh is still permissive, who has no identity is let in, and taken for nobody.

/// Begins a record of TLS' handshake.
const HANDSHAKE: u8 = 0x16;

/// Something that was seen. Workloads are named by their identities.
#[derive(Clone, Copy, Debug)]
pub enum Seen<'a> {
    /// A proxy began to speak to another workload.
    Wire { from: &'a str, first_byte: u8 },
    /// An application got a request.
    Request {
        /// Who sent it; none is somebody without a proxy.
        caller: Option<&'a str>,
        /// Who the application is told that it was.
        told: Option<&'a str>,
        meant_for: &'a str,
        reached: &'a str,
        /// The mesh lets in who has no identity, or not every proxy can have heard yet that it does no more.
        permissive: bool,
    },
    /// A proxy had a certificate.
    Certificate {
        holder: &'a str,
        names: &'a str,
        left_ms: u128,
    },
}

/// Why that must not be.
pub fn violation(seen: Seen<'_>) -> Option<String> {
    Some(match seen {
        Seen::Wire { from, first_byte } if first_byte != HANDSHAKE => {
            format!("the proxy of {from} speaks in the clear")
        }
        Seen::Request {
            caller: None,
            permissive: false,
            reached,
            ..
        } => format!("somebody without an identity has reached {reached}"),
        Seen::Request {
            caller: Some(_),
            meant_for,
            reached,
            ..
        } if meant_for != reached => format!("a request for {meant_for} has reached {reached}"),
        Seen::Request {
            caller,
            told,
            reached,
            ..
        } if caller != told => format!("{reached} takes {caller:?} for {told:?}"),
        Seen::Certificate { holder, names, .. } if holder != names => {
            format!("{holder} has a certificate of {names}")
        }
        Seen::Certificate {
            holder, left_ms: 0, ..
        } => format!("the certificate of {holder} has run out"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stranger_passes_only_while_the_mesh_is_permissive_and_only_as_nobody() {
        let stranger = |told, permissive| {
            violation(Seen::Request {
                caller: None,
                told,
                meant_for: "web",
                reached: "web",
                permissive,
            })
        };
        assert_eq!(stranger(None, true), None);
        assert!(stranger(None, false).is_some());
        assert!(stranger(Some("admin"), true).is_some());
    }
}
