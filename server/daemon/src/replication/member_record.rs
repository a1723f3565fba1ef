//! Conversions between a Raft member and its representation in the gRPC API.

use trireme_proto::v1::Server;
use trireme_raft::Member;

pub fn to_proto(id: u64, member: &Member) -> Server {
    Server {
        id,
        name: member.name.clone(),
        api_address: member.api_address.clone(),
        peer_address: member.peer_address.clone(),
    }
}

/// Returns a server's ID and its record in the Raft membership.
pub fn from_proto(server: Server) -> (u64, Member) {
    let member = Member {
        name: server.name,
        peer_address: server.peer_address,
        api_address: server.api_address,
    };
    (server.id, member)
}
