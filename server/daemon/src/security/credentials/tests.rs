//! Tests of a server's credentials under wrong clocks and with damaged files.

use std::fs;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tempfile::TempDir;
use trireme_identity::CERTIFICATE_LIFETIME;

use super::*;
use crate::storage::directory::tests::FIRST_RELEASE;

const LEAVES: [&str; 3] = ["server", "peer", "admin"];
const HOUR: Duration = Duration::from_secs(3600);

struct Server {
    directory: Directory,
    identity: Identity,
    _folder: TempDir,
}

impl Server {
    fn bootstrap() -> Server {
        let folder = tempfile::tempdir().unwrap();
        let server = Server {
            directory: Directory::open(folder.path()).unwrap(),
            identity: serde_json::from_str(FIRST_RELEASE).unwrap(),
            _folder: folder,
        };
        crate::security::bootstrap::bootstrap(&server.directory, &server.identity).unwrap();
        server.start().unwrap();
        server
    }

    fn start(&self) -> Result<Credentials> {
        self.start_with_lifetime(CERTIFICATE_LIFETIME)
    }

    fn start_with_lifetime(&self, lifetime: Duration) -> Result<Credentials> {
        key_digest(&self.directory)?;
        let endpoint = StableEndpoint::default();
        let credentials =
            Credentials::open(&self.directory, &self.identity, lifetime, false, &endpoint)?;
        credentials.write_kubeconfig()?;
        Ok(credentials)
    }

    fn read(&self, file: &str) -> Option<Vec<u8>> {
        fs::read(self.directory.path(file)).ok()
    }

    fn replace(&self, file: &str, content: Option<&[u8]>) {
        let path = self.directory.path(file);
        match content {
            Some(content) => fs::write(path, content).unwrap(),
            None => fs::remove_file(path).unwrap(),
        }
    }

    fn leaves(&self) -> [Option<Vec<u8>>; 3] {
        LEAVES.map(|name| self.read(&format!("tls/{name}.pem")))
    }

    /// Returns the contents that `file` has if it is missing, empty, truncated or not text.
    fn damaged_versions(&self, file: &str) -> Vec<Option<Vec<u8>>> {
        let intact = self.read(file).unwrap();
        vec![
            None,
            Some(Vec::new()),
            Some(intact[..intact.len() / 4].to_vec()),
            Some(intact[..intact.len() - 40].to_vec()),
            Some(vec![0xFF; 100]),
        ]
    }

    fn assert_valid(&self, credentials: &Credentials, now: SystemTime) {
        let ca = credentials.ca();
        for (name, ca) in LEAVES.into_iter().zip([&ca, &credentials.peer_ca(), &ca]) {
            let stored = self.directory.credential(name).unwrap().unwrap();
            ca.check_issued(&stored).unwrap();
            assert!(Validity::of(&stored.certificate_pem).unwrap().contains(now));
        }
        assert!(credentials.server.validity().contains(now));
        assert!(credentials.peer.validity().contains(now));

        let admin = STANDARD.encode(self.read("tls/admin.pem").unwrap());
        let kubeconfig = self.directory.read(KUBECONFIG).unwrap().unwrap();
        assert!(kubeconfig.contains(&admin));
    }
}

#[test]
fn certificates_follow_a_wrong_clock_and_its_correction() {
    let server = Server::bootstrap();
    let credentials = server.start().unwrap();
    let now = SystemTime::now();
    for error in [3 * HOUR, 300 * 24 * HOUR, 20 * CERTIFICATE_LIFETIME] {
        for time in [now - error, now, now + error, now] {
            credentials.renew(time).unwrap();
            server.assert_valid(&credentials, time);
        }
    }
}

#[test]
fn certificates_from_a_wrong_clock_are_reissued_at_startup() {
    let server = Server::bootstrap();
    let now = SystemTime::now();
    let error = 5 * CERTIFICATE_LIFETIME;
    for time in [now - error, now + error] {
        server.start().unwrap().renew(time).unwrap();
        server.assert_valid(&server.start().unwrap(), now);
    }
}

#[test]
fn valid_certificates_survive_a_restart_and_a_small_clock_error() {
    let server = Server::bootstrap();
    let before = server.leaves();
    let credentials = server.start().unwrap();
    credentials.renew(SystemTime::now() - HOUR / 2).unwrap();
    credentials.renew(SystemTime::now() + HOUR / 2).unwrap();
    assert_eq!(server.leaves(), before);
}

#[test]
fn a_shorter_lifetime_applies_at_startup() {
    let server = Server::bootstrap();
    let credentials = server.start_with_lifetime(HOUR).unwrap();
    assert_eq!(credentials.server.validity().lifetime(), HOUR);
}

#[test]
fn damaged_leaves_are_reissued() {
    let server = Server::bootstrap();
    let other_cluster = Server::bootstrap();
    for name in LEAVES {
        for file in [format!("tls/{name}.pem"), format!("tls/{name}-key.pem")] {
            let mut versions = server.damaged_versions(&file);
            versions.push(other_cluster.read(&file));
            for content in versions {
                server.replace(&file, content.as_deref());
                server.assert_valid(&server.start().unwrap(), SystemTime::now());
            }
        }
    }
}

#[test]
fn leaves_of_another_ca_or_subject_are_reissued() {
    let server = Server::bootstrap();
    let other_cluster = Server::bootstrap();
    for name in LEAVES {
        let foreign = other_cluster.directory.credential(name).unwrap().unwrap();
        server.directory.write_credential(name, &foreign).unwrap();
        server.assert_valid(&server.start().unwrap(), SystemTime::now());
    }

    let admin = server.directory.credential("admin").unwrap().unwrap();
    server.directory.write_credential("server", &admin).unwrap();
    server.start().unwrap();
    assert_ne!(server.read("tls/server.pem"), server.read("tls/admin.pem"));
}

#[test]
fn damaged_cas_and_keys_are_reported_and_left_alone() {
    let server = Server::bootstrap();
    let other_cluster = Server::bootstrap();
    let leaves = server.leaves();
    for name in [
        "ca",
        "ca-key",
        "peer-ca",
        "peer-ca-key",
        "service-account-key",
    ] {
        let file = format!("tls/{name}.pem");
        let intact = server.read(&file);
        let mut versions = server.damaged_versions(&file);
        if name != "service-account-key" {
            versions.push(other_cluster.read(&file));
        }
        for content in versions {
            server.replace(&file, content.as_deref());
            let error = server.start().err().unwrap().to_string();
            assert!(error.contains(&file), "{error}");
            assert!(error.contains("from another server"), "{error}");
            assert_eq!(server.read(&file), content);
        }
        server.replace(&file, intact.as_deref());
    }
    assert_eq!(server.leaves(), leaves);
}

#[test]
fn ca_rotation_reissues_the_server_and_admin_certificates() {
    let server = Server::bootstrap();
    let credentials = server.start().unwrap();
    let rotated = credentials.ca().rotate("next").unwrap();
    let finished = rotated.without_predecessors().unwrap();
    for ca in [rotated, finished] {
        let next = Credential {
            certificate_pem: ca.certificate_pem().to_owned(),
            key_pem: ca.key_pem().to_owned(),
        };
        credentials.rotate_ca(&next).unwrap();
        server.assert_valid(&credentials, SystemTime::now());

        let leaves = server.leaves();
        server.start().unwrap();
        assert_eq!(server.leaves(), leaves);
    }
}

#[test]
fn a_ca_rotation_that_is_interrupted_at_any_step_leaves_a_usable_ca() {
    let next = CertificateAuthority::generate("next").unwrap();
    let steps = [
        ("tls/ca-next-key.pem", next.key_pem()),
        ("tls/ca.pem", next.certificate_pem()),
        ("tls/ca-key.pem", next.key_pem()),
    ];
    for completed in 1..=steps.len() {
        let server = Server::bootstrap();
        for (file, content) in &steps[..completed] {
            server.replace(file, Some(content.as_bytes()));
        }

        let credentials = server.start().unwrap();
        let is_rotated = credentials.ca().key_pem() == next.key_pem();
        assert_eq!(is_rotated, completed > 1);
        assert_eq!(server.read("tls/ca-next-key.pem"), None);
        server.assert_valid(&server.start().unwrap(), SystemTime::now());
    }
}

#[test]
fn no_error_advises_copying_a_key_to_a_witness() {
    let folder = tempfile::tempdir().unwrap();
    let directory = Directory::open(folder.path()).unwrap();
    let witness = Identity {
        api_address: trireme_raft::Member::WITNESS.to_owned(),
        ..serde_json::from_str(FIRST_RELEASE).unwrap()
    };
    directory.write_identity(&witness).unwrap();

    for name in ["ca", "peer-ca"] {
        let error = required(&directory, name).err().unwrap().to_string();
        assert!(
            error.contains("witness") && !error.contains("copy"),
            "{error}"
        );
    }
}
