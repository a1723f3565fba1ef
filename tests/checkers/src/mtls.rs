//! Checker for a mesh with STRICT mTLS. The following properties must hold during any rollout, CA rotation or network
//! partition:
//!
//! - No traffic is plaintext.
//! - A request reaches only its intended workload.
//! - The receiving application gets the caller's true identity.
//! - No certificate expires while the control plane servers have a quorum.
//!
//! In PERMISSIVE mode, plaintext clients are admitted without an identity.

/// First byte of a TLS handshake record.
const TLS_HANDSHAKE: u8 = 0x16;

/// An event or state in the mesh that the mTLS checker validates. Workloads are identified by their SPIFFE identities.
#[derive(Clone, Copy, Debug)]
pub enum Observation<'a> {
    /// A proxy sent the first byte of a connection to another workload.
    Wire { from: &'a str, first_byte: u8 },
    /// An application received a request.
    Request {
        /// The SPIFFE identity of the workload that really sent the request, or `None` for a client without a sidecar.
        caller: Option<&'a str>,
        /// The caller identity that the proxy forwarded to the application.
        forwarded: Option<&'a str>,
        meant_for: &'a str,
        reached: &'a str,
        /// True if the mesh is PERMISSIVE, or the switch to STRICT may not have reached every proxy yet.
        permissive: bool,
    },
    /// The current certificate of a proxy. `holder` is the proxy's own identity, `names` is the identity in the
    /// certificate, and `left_ms` is the remaining lifetime.
    Certificate {
        holder: &'a str,
        names: &'a str,
        left_ms: u128,
    },
}

/// Returns a description of the violation if an observation is not allowed.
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
