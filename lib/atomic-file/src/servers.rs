//! The server addresses that a client has discovered, and the file that keeps them across restarts.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Maximum number of member addresses that a client accepts from a server. A Raft group has only a few voters, and each
/// extra address costs a connection attempt.
const MAX_MEMBERS: usize = 64;

/// The addresses at which a client can reach a cluster, each as `host:port`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownServers {
    /// Addresses of the cluster's Raft voters, as last reported by a server that had quorum.
    pub members: Vec<String>,
    /// Configured addresses that are not known to belong to a member, such as load balancers, forwarded ports and DNS
    /// names.
    pub others: Vec<String>,
}

impl KnownServers {
    /// Returns the state of a client that has not received a member list yet.
    #[must_use]
    pub fn configured(addresses: &[String]) -> KnownServers {
        KnownServers {
            members: Vec::new(),
            others: addresses.to_vec(),
        }
    }

    /// Returns the addresses in order of preference:
    ///
    /// 1. [`others`](Self::others), because they may be the only addresses that the client can reach.
    /// 2. The members.
    /// 3. The remaining `configured` addresses, as a last resort, because they usually belong to removed servers.
    #[must_use]
    pub fn candidates(&self, configured: &[String]) -> Vec<String> {
        let mut all = Vec::new();
        for address in self.others.iter().chain(&self.members).chain(configured) {
            if !all.contains(address) {
                all.push(address.clone());
            }
        }
        all
    }

    /// Returns the server address to try first. When choosing between cluster members, prefers the one that is listed
    /// first in `configured`. Operators can therefore spread the load by giving each client the addresses in a
    /// different order.
    #[must_use]
    pub fn first<'a>(&'a self, configured: &'a [String]) -> Option<&'a String> {
        let member = configured
            .iter()
            .find(|address| self.members.contains(address));
        let known = self.others.first().or(member).or(self.members.first());
        known.or(configured.first())
    }

    /// Replaces the members with a list received from `source`, and returns whether anything changed. A list that
    /// contains no valid address is ignored.
    pub fn replace_members(&mut self, members: &[String], source: &str) -> bool {
        let mut next = KnownServers::configured(&self.others);
        if !next.others.iter().any(|other| other == source) {
            next.others.push(source.to_owned());
        }
        next.add_members(members);
        let changed = !next.members.is_empty() && next != *self;
        if changed {
            *self = next;
        }
        changed
    }

    /// Adds `members` without removing any known member, for a list that may be incomplete. Returns whether anything
    /// changed.
    pub fn add_members(&mut self, members: &[String]) -> bool {
        let before = self.members.len();
        for address in members.iter().filter(|member| is_address(member)) {
            if self.members.len() < MAX_MEMBERS && !self.members.contains(address) {
                self.members.push(address.clone());
                self.others.retain(|other| other != address);
            }
        }
        self.members.len() != before
    }
}

fn is_address(text: &str) -> bool {
    let is_name = |host: &str| {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        !host.is_empty() && host.bytes().all(allowed)
    };
    let parts = text.rsplit_once(':');
    text.parse::<SocketAddr>().is_ok()
        || parts.is_some_and(|(host, port)| is_name(host) && port.parse::<u16>().is_ok())
}

/// A file that stores [`KnownServers`], with one `configured`, `member` or `other` line for each address.
///
/// The file is valid only for the set of configured addresses that it was written for. A client that is reconfigured
/// for another cluster therefore does not keep using the servers of the previous cluster.
#[derive(Clone, Debug)]
pub struct ServersFile {
    path: PathBuf,
    configured: Vec<String>,
}

impl ServersFile {
    #[must_use]
    pub fn new(path: PathBuf, configured: &[String]) -> ServersFile {
        ServersFile {
            path,
            configured: sorted(configured),
        }
    }

    /// Returns the default file path for `program` and the `configured` addresses. The directory is the first of these
    /// that is defined: `$STATE_DIRECTORY` (systemd), `$XDG_STATE_HOME/trireme`, `~/.local/state/trireme`,
    /// `/var/lib/trireme`.
    #[must_use]
    pub fn default_path(program: &str, configured: &[String]) -> PathBuf {
        let variable = |name| {
            let first = std::env::split_paths(&std::env::var_os(name)?).next();
            first.filter(|path| path.is_absolute())
        };
        let directory = variable("STATE_DIRECTORY")
            .or_else(|| Some(variable("XDG_STATE_HOME")?.join("trireme")))
            .or_else(|| Some(variable("HOME")?.join(".local/state/trireme")))
            .unwrap_or_else(|| "/var/lib/trireme".into());
        // Hash the configured addresses into the file name. Use FNV-1a, because the output of the standard library's
        // hasher can change between Rust releases.
        let key = sorted(configured).join(",");
        let hash = key.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        directory.join(format!("{program}-{hash:016x}.servers"))
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the saved addresses, or `None` if the file is missing, is empty or was written for other configured
    /// addresses.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is not in the expected format.
    pub fn load(&self) -> io::Result<Option<KnownServers>> {
        let text = match std::fs::read_to_string(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        let mut known = KnownServers::default();
        let mut configured = Vec::new();
        for (index, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [] => {}
                ["configured", address] => configured.push(address.to_owned()),
                ["member", address] if is_address(address) => known.members.push(address.into()),
                ["other", address] if is_address(address) => known.others.push(address.into()),
                _ => {
                    let number = index + 1;
                    let message = format!(
                        "line {number} is invalid: expected `configured`, `member` or `other`, followed by HOST:PORT"
                    );
                    return Err(io::Error::new(io::ErrorKind::InvalidData, message));
                }
            }
        }
        let applies = sorted(&configured) == self.configured && !known.members.is_empty();
        Ok(applies.then_some(known))
    }

    /// Replaces the file, and creates its directory if needed.
    ///
    /// # Errors
    /// Fails if the file cannot be written, or if the existing file has another format. The format check keeps a
    /// mistyped path from overwriting an unrelated file.
    pub fn save(&self, known: &KnownServers) -> io::Result<()> {
        self.load()?;
        if let Some(directory) = self.path.parent() {
            std::fs::create_dir_all(directory)?;
        }
        crate::replace_with(&self.path, |file| {
            for (kind, addresses) in [
                ("configured", &self.configured),
                ("member", &known.members),
                ("other", &known.others),
            ] {
                for address in addresses {
                    writeln!(file, "{kind} {address}")?;
                }
            }
            Ok(())
        })
    }
}

fn sorted(addresses: &[String]) -> Vec<String> {
    let mut addresses = addresses.to_vec();
    addresses.sort();
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn removed_members_are_dropped_and_load_balancers_are_kept() {
        let configured = list("a:1 lb:1");
        let mut known = KnownServers::configured(&configured);
        assert!(known.replace_members(&list("a:1 b:1"), "a:1"));
        assert!(!known.replace_members(&list("a:1 b:1"), "lb:1"));
        assert!(known.replace_members(&list("b:1 c:1"), "b:1"));
        assert_eq!(known.candidates(&[]), list("lb:1 b:1 c:1"));
        assert_eq!(known.candidates(&configured), list("lb:1 b:1 c:1 a:1"));
        assert_eq!(known.first(&configured).unwrap(), "lb:1");
        // `lb:2` returned the member list but is not a member itself, so it is kept in `others`.
        assert!(known.replace_members(&list("b:1 c:1"), "lb:2"));
        assert_eq!(known.others, list("lb:1 lb:2"));
    }

    #[test]
    fn invalid_lists_are_ignored_and_oversized_ones_truncated() {
        let mut known = KnownServers::configured(&list("a:1"));
        assert!(!known.replace_members(&[], "a:1"));
        assert!(!known.replace_members(&list("b b:x :1 b/c:1"), "a:1"));
        assert_eq!(known.candidates(&[]), list("a:1"));
        let many: Vec<String> = (0..1000).map(|port| format!("[::1]:{port}")).collect();
        assert!(known.replace_members(&many, "a:1"));
        assert_eq!(known.members.len(), MAX_MEMBERS);
    }

    #[test]
    fn a_file_applies_only_to_the_addresses_it_was_written_for() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state/servers");
        let file = |configured| ServersFile::new(path.clone(), &list(configured));
        assert_eq!(file("a:1 lb:1").load().unwrap(), None);
        let known = KnownServers {
            members: list("b:1 [fd00::3]:1"),
            others: list("lb:1"),
        };
        file("a:1 lb:1").save(&known).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
        assert_eq!(file("lb:1 a:1").load().unwrap(), Some(known.clone()));
        assert_eq!(file("x:1").load().unwrap(), None);

        std::fs::write(&path, "apiVersion: v1").unwrap();
        assert!(file("a:1").load().is_err());
        assert!(file("a:1").save(&known).is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "apiVersion: v1");
    }
}
