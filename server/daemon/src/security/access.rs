//! Access control records: the revocation list, the inventory of certificates, and the names of nodes.
//!
//! The records are in the store, under `/credentials/`. They contain no secret, so that witnesses can read them.
//!
//! ```text
//! revoked/certificates/SHA256   a revoked certificate
//! revoked/users/NAME            the epoch of a common name of the cluster CA
//! revoked/peers/CLUSTER/NAME    the epoch of a common name of the peer CA
//! issued/SHA256                 a certificate for a person or a program
//! nodes/NAME                    the hash of a node's password
//! members/CLUSTER/NAME          a Raft member, whose peer certificate is revoked when it is removed
//! member-tokens/NAME            the join token that a member has used
//! server-names/NAME             the names in a server's certificate, which no node may have
//! cluster-cas/SHA256            the key of a current or former cluster CA
//! rotation                      the current or last [key rotation](crate::rotation)
//! member-progress/NAME          the step of that rotation that a member has applied
//! node-progress/NAME            the same for a node
//! ```

pub mod inventory;
pub mod members;
pub mod node_names;
pub mod records;
pub mod revocation_list;
