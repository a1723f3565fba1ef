//! Checks that a joining server is compatible with the cluster.

use tonic::Status;
use trireme_proto::raft::Description;
use trireme_state::ClusterVersion;

use crate::protocol::describe;
use crate::types::member::Member;

/// The reason why a server cannot be added to the cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("failed to query the supported cluster versions of server {member}: {}", describe::status(.status))]
    Unreachable { member: Member, status: Status },
    #[error(
        "the cluster version is {current_version}, but the release on {member} supports at most cluster version \
         {max_version}: upgrade that server to the release that the other servers run"
    )]
    ReleaseTooOld {
        member: Member,
        current_version: ClusterVersion,
        max_version: ClusterVersion,
    },
    #[error(
        "the cluster version is {current_version}, but trireme {program} on {member} requires at least cluster \
         version {min_version}: upgrade the other servers to an intermediate release first"
    )]
    ReleaseTooNew {
        member: Member,
        program: String,
        current_version: ClusterVersion,
        min_version: ClusterVersion,
    },
    #[error("server {member} belongs to another cluster")]
    OtherCluster { member: Member },
}

/// Checks a server's response to the `Describe` RPC against the version and the ID of this cluster. The IDs are compared
/// only if both are known.
pub fn check_compatibility(
    member: &Member,
    described: Description,
    current_version: ClusterVersion,
    cluster: Option<&str>,
) -> Result<(), JoinError> {
    let member = member.clone();
    if current_version > described.greatest_level {
        return Err(JoinError::ReleaseTooOld {
            member,
            current_version,
            max_version: described.greatest_level,
        });
    }
    if current_version < described.least_level {
        return Err(JoinError::ReleaseTooNew {
            member,
            program: described.program,
            current_version,
            min_version: described.least_level,
        });
    }
    if !described.cluster.is_empty() && cluster.is_some_and(|cluster| cluster != described.cluster)
    {
        return Err(JoinError::OtherCluster { member });
    }
    Ok(())
}
