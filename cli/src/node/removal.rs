//! Keeps a node that has left from rejoining by itself on a machine that also runs a server.
//!
//! On such a machine, the unit `trireme` starts the node agent at every boot, even if `trireme-node` is disabled, and the
//! agent still has the means to join: the local server, or the token in the shared configuration file. `trireme leave`
//! therefore records the fingerprints of those means, and the agent does not use them again. It does join with a new
//! token, or through a local server that belongs to another cluster.

use std::path::Path;

use anyhow::Result;
use trireme_client::JoinToken;
use trireme_daemon::Directory;
use trireme_identity::fingerprint;

use super::{local_server, shares_machine_with_server};
use crate::node_record::NodeRecord;

/// The file that lists the fingerprints that the node must not join with, one per line.
pub const MARKER_FILE: &str = "removed";
/// The file with the fingerprint of the token with which the node joined.
pub const TOKEN_FINGERPRINT_FILE: &str = "join-token.sha256";

/// Writes the marker if the node in `data` shares its machine with a server.
pub fn record(data: &Path) -> Result<()> {
    let directory = Directory::open(data)?;
    if !NodeRecord::load(&directory)?.is_some_and(|node| shares_machine_with_server(&node)) {
        return Ok(());
    }
    let server_token = local_server::join_token().map(|token| token.secret().to_vec());
    let cluster_id = local_server::cluster_keys().map(|[id, _]| id);
    let secrets = [cluster_id, server_token];
    write_marker(&directory, secrets.into_iter().flatten())
}

fn write_marker(directory: &Directory, secrets: impl IntoIterator<Item = Vec<u8>>) -> Result<()> {
    let fingerprints = secrets.into_iter().map(|secret| fingerprint(&secret));
    let mut fingerprints: Vec<String> = fingerprints.collect();
    fingerprints.extend(directory.read(TOKEN_FINGERPRINT_FILE)?);
    Ok(directory.write(MARKER_FILE, &fingerprints.join("\n"))?)
}

/// Returns true if the node has left and must not join with `token`, or through the local server if there is no token.
pub(super) fn forbids_join(directory: &Directory, token: Option<&JoinToken>) -> Result<bool> {
    let Some(marker) = directory.read(MARKER_FILE)? else {
        return Ok(false);
    };
    let secrets = match token {
        Some(token) => Some(vec![token.secret().to_vec()]),
        None => local_server::cluster_keys().map(Vec::from),
    };
    let is_listed = |secret: &Vec<u8>| marker.lines().any(|line| line == fingerprint(secret));
    Ok(secrets.is_none_or(|secrets| secrets.iter().any(is_listed)))
}

/// Records that the node has joined with `token`, and removes the marker.
pub(super) fn record_join(directory: &Directory, token: &JoinToken) -> Result<()> {
    directory.write(TOKEN_FINGERPRINT_FILE, &fingerprint(token.secret()))?;
    crate::cleanup::remove_file(&directory.path(MARKER_FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_token_lets_a_removed_node_join() {
        let folder = tempfile::tempdir().unwrap();
        let directory = Directory::open(folder.path()).unwrap();
        let [own, server, new] = [1, 2, 3].map(|byte| JoinToken::new(vec![byte; 32], [0; 32]));
        let is_forbidden = |token| forbids_join(&directory, Some(token)).unwrap();
        record_join(&directory, &own).unwrap();
        assert!(!is_forbidden(&own));

        write_marker(&directory, [server.secret().to_vec()]).unwrap();
        assert!(is_forbidden(&own) && is_forbidden(&server));
        assert!(!is_forbidden(&new));

        record_join(&directory, &new).unwrap();
        assert!(!directory.path(MARKER_FILE).exists());
    }
}
