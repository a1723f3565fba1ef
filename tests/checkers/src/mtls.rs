//! What holds in a mesh that asks for mutual TLS everywhere, whatever is rolled out, rotated or cut off: nothing travels
//! in the clear, a request reaches only whom it is for, its server is told truly who calls, and no certificate runs out
//! while a quorum of servers lives. While a mesh is still permissive, who has no identity is let in, and taken for nobody.

/// Begins a record of TLS' handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// Something that was seen. Workloads are named by their identities.
#[derive(Clone, Copy, Debug)]
pub enum Observation<'a> {
    /// A proxy began to speak to another workload.
    Wire { from: &'a str, first_byte: u8 },
    /// An application got a request.
    Request {
        /// Who sent it; none is somebody without a proxy.
        caller: Option<&'a str>,
        /// Who the application is told that it was.
        forwarded: Option<&'a str>,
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
pub fn violation(observation: Observation<'_>) -> Option<String> {
    Some(match observation {
        Observation::Wire { from, first_byte } if first_byte != TLS_HANDSHAKE => {
            format!("the proxy of {from} sent plaintext")
        }
        Observation::Request {
            caller: None,
            permissive: false,
            reached,
            ..
        } => format!("a client without an identity has reached {reached}"),
        Observation::Request {
            caller: Some(_),
            meant_for,
            reached,
            ..
        } if meant_for != reached => format!("a request for {meant_for} has reached {reached}"),
        Observation::Request {
            caller,
            forwarded,
            reached,
            ..
        } if caller != forwarded => {
            format!("{reached} identified the caller {caller:?} as {forwarded:?}")
        }
        Observation::Certificate { holder, names, .. } if holder != names => {
            format!("{holder} has a certificate for {names}")
        }
        Observation::Certificate {
            holder, left_ms: 0, ..
        } => format!("the certificate of {holder} has expired"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_is_allowed_only_in_permissive_mode_and_without_an_identity() {
        let plaintext = |forwarded, permissive| {
            violation(Observation::Request {
                caller: None,
                forwarded,
                meant_for: "web",
                reached: "web",
                permissive,
            })
        };
        assert_eq!(plaintext(None, true), None);
        assert!(plaintext(None, false).is_some());
        assert!(plaintext(Some("admin"), true).is_some());
    }
}
