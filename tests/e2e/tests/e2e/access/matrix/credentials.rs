//! The kinds of credentials in the matrix, and the ways to end them.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use e2e::{Cluster, Kubectl, eventually};
use jiff::Timestamp;
use serde_json::{Value, json};
use trireme_client::JoinToken;
use trireme_identity::{CertificateAuthority, Credential, Subject};

use crate::access::probe::{Port, Secret};
use crate::access::{TIMEOUT, command};

/// The lifetime of a credential that is to expire. All cells must start within it.
const SHORT_LIFETIME: Duration = Duration::from_secs(25);
const LONG_LIFETIME: Duration = Duration::from_secs(3600);
const GROUP: &str = "matrix";
const TOKEN_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A certificate of the group `system:masters`, which the cluster has not recorded.
    Administrator,
    User,
    Node,
    Etcd,
    Peer,
    ServiceAccountToken,
    BootstrapToken,
    JoinToken,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Expiry,
    /// Of this one credential.
    Revocation,
    /// Of its user, service account or machine.
    OffBoarding,
    /// Of all keys.
    Rotation,
}

impl Kind {
    pub const ALL: [Kind; 8] = [
        Kind::Administrator,
        Kind::User,
        Kind::Node,
        Kind::Etcd,
        Kind::Peer,
        Kind::ServiceAccountToken,
        Kind::BootstrapToken,
        Kind::JoinToken,
    ];

    pub fn ports(self) -> &'static [Port] {
        use Port::{Dashboard, Etcd, Grpc, Join, Kubelet, Raft, Rest, Upgrade, Xds};
        match self {
            Kind::Administrator => &[Rest, Grpc, Xds, Dashboard, Kubelet, Upgrade, Etcd],
            Kind::User | Kind::BootstrapToken => &[Rest, Grpc, Dashboard, Kubelet, Upgrade],
            Kind::ServiceAccountToken => &[Rest, Grpc, Xds, Dashboard, Kubelet, Upgrade],
            Kind::Node => &[Rest, Grpc],
            Kind::Etcd => &[Etcd],
            Kind::Peer => &[Raft],
            Kind::JoinToken => &[Join],
        }
    }

    pub fn can_end_by(self, ending: Ending) -> bool {
        !matches!(
            (self, ending),
            (Kind::Node | Kind::Peer, Ending::Revocation)
                | (Kind::BootstrapToken | Kind::JoinToken, Ending::OffBoarding)
        )
    }
}

pub struct Issued {
    pub kind: Kind,
    /// The name of the user, the machine and the objects of the credential.
    pub name: String,
    pub secret: Secret,
    expires_at: Instant,
}

pub struct Issuer {
    /// The data directory of the first server.
    data: PathBuf,
    scratch: PathBuf,
    kubectl: Kubectl,
    count: AtomicUsize,
    /// The ID of the key that signed the pod's token at the start.
    first_key: Value,
}

fn jwt_part(token: &str, index: usize) -> Result<Value> {
    let part = token.trim().split('.').nth(index).context("not a JWT")?;
    Ok(serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part)?)?)
}

impl Issuer {
    pub fn new(cluster: &Cluster) -> Result<Issuer> {
        let data = cluster.data().join("server-1");
        let kubectl = Kubectl::new("1.37", &data.join("kubeconfig"), cluster.scratch())?;
        let groups = [
            GROUP,
            "system:serviceaccounts:default",
            "system:bootstrappers",
        ];
        let groups = format!("--group={}", groups.join(" --group="));
        let binding =
            format!("create clusterrolebinding matrix --clusterrole=cluster-admin {groups}");
        kubectl.ok(&binding.split(' ').collect::<Vec<_>>())?;
        kubectl.ok(&["run", "app", "--image=trireme.local/hello"])?;
        kubectl.ok(&["wait", "pod/app", "--for=condition=Ready", "--timeout=60s"])?;

        let mut issuer = Issuer {
            data,
            scratch: cluster.scratch().to_owned(),
            kubectl,
            count: AtomicUsize::new(0),
            first_key: Value::Null,
        };
        issuer.first_key = issuer.key_of_pod()?;
        Ok(issuer)
    }

    pub fn kubectl(&self) -> &Kubectl {
        &self.kubectl
    }

    pub fn backup(&self) -> PathBuf {
        self.scratch.join("before-revocation.backup")
    }

    pub fn save_backup(&self) -> Result<()> {
        self.run(&["backup", "save", &self.backup().display().to_string()])?;
        Ok(())
    }

    fn run(&self, arguments: &[&str]) -> Result<String> {
        command(&self.data, arguments)
    }

    /// Reads the token of the pod through the root directory of its process.
    fn key_of_pod(&self) -> Result<Value> {
        let pod = self.kubectl.json(&["get", "pod", "app"])?;
        let uid = pod["metadata"]["uid"].as_str().context("no UID")?;
        for process in std::fs::read_dir("/proc")?.flatten() {
            let mounts = std::fs::read_to_string(process.path().join("cgroup")).unwrap_or_default();
            let token =
                std::fs::read_to_string(format!("{}/root{TOKEN_FILE}", process.path().display()));
            if let Some(token) = token.ok().filter(|_| mounts.contains(uid)) {
                return Ok(jwt_part(&token, 0)?["kid"].take());
            }
        }
        anyhow::bail!("found no process of the pod")
    }

    pub fn check_pod_has_new_token(&self) -> Result<()> {
        eventually("the pod has a token from the next key", TIMEOUT, || {
            ensure!(self.key_of_pod()? != self.first_key, "it has not changed");
            Ok(())
        })?;
        Ok(())
    }

    pub fn issue(&self, kind: Kind, ending: Ending) -> Result<Issued> {
        let number = self.count.fetch_add(1, Ordering::Relaxed);
        let name = format!("{kind:?}-{ending:?}-{number}").to_lowercase();
        let lifetime = match ending {
            Ending::Expiry => SHORT_LIFETIME,
            _ => LONG_LIFETIME,
        };
        let expires_at = Instant::now() + lifetime;
        let expiry = Timestamp::try_from(SystemTime::now() + lifetime)?;

        let sign = |ca, user: String, group: Option<&str>| self.sign(ca, user, group, lifetime);
        let secret = match kind {
            Kind::Administrator => sign("ca", name.clone(), Some("system:masters"))?,
            Kind::User if ending == Ending::Expiry => sign("ca", name.clone(), Some(GROUP))?,
            Kind::User => self.create_user(&name)?,
            Kind::Etcd => sign("ca", format!("trireme:etcd:{name}"), None)?,
            Kind::Peer => sign("peer-ca", name.clone(), None)?,
            Kind::Node => {
                // A rotation waits for every Node.
                if ending == Ending::OffBoarding {
                    let node =
                        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}});
                    self.kubectl.apply(&node.to_string())?;
                }
                sign("ca", format!("system:node:{name}"), Some("system:nodes"))?
            }
            Kind::ServiceAccountToken => self.service_account_token(&name, expiry)?,
            Kind::BootstrapToken => self.bootstrap_token(number, expiry)?,
            Kind::JoinToken => self.join_token(&name, expiry)?,
        };
        Ok(Issued {
            kind,
            name,
            secret,
            expires_at,
        })
    }

    fn sign(
        &self,
        ca: &str,
        user: String,
        group: Option<&str>,
        lifetime: Duration,
    ) -> Result<Secret> {
        let Secret::Certificate(files) = Secret::of_files(&self.data.join("tls"), ca)? else {
            anyhow::bail!("{ca} is not a certificate");
        };
        let ca = CertificateAuthority::from_pem(&files.certificate_pem, &files.key_pem)?;
        Ok(Secret::Certificate(ca.with_lifetime(lifetime).issue(
            &Subject {
                common_name: user,
                organization: group.map(str::to_owned),
                addresses: Vec::new(),
            },
        )?))
    }

    fn create_user(&self, name: &str) -> Result<Secret> {
        let kubeconfig = self.run(&[
            "credentials",
            "create",
            name,
            "--group",
            "other",
            "--group",
            GROUP,
        ])?;
        let kubeconfig: Value = trireme_yaml::from_str(&kubeconfig)?;
        let field = |key: &str| -> Result<String> {
            let encoded = kubeconfig["users"][0]["user"][key]
                .as_str()
                .context("no such field")?;
            Ok(String::from_utf8(STANDARD.decode(encoded)?)?)
        };
        Ok(Secret::Certificate(Credential {
            certificate_pem: field("client-certificate-data")?,
            key_pem: field("client-key-data")?,
        }))
    }

    /// Returns a token that is bound to a Secret. It is signed again, because the API issues none below ten minutes.
    fn service_account_token(&self, name: &str, expiry: Timestamp) -> Result<Secret> {
        self.kubectl.ok(&["create", "serviceaccount", name])?;
        self.kubectl.ok(&["create", "secret", "generic", name])?;
        let binding = ["--bound-object-kind=Secret", "--bound-object-name", name];
        let token = self
            .kubectl
            .ok(&[&["create", "token", name][..], &binding].concat())?;
        let mut claims = jwt_part(&token, 1)?;
        claims["exp"] = expiry.as_second().into();

        let key_pem = std::fs::read_to_string(self.data.join("tls/service-account-key.pem"))?;
        let random = ring::rand::SystemRandom::new();
        let der = trireme_identity::private_key(&key_pem)?;
        let key = trireme_jwt::SigningKey::from_pkcs8(der.secret_der(), &random)?;
        Ok(Secret::Bearer(key.sign(&claims, &random)?))
    }

    fn apply_token(&self, name: &str, kind: &str, data: &Value) -> Result<()> {
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "type": kind,
            "metadata": {"name": name, "namespace": "kube-system"}, "data": data,
        });
        self.kubectl.apply(&secret.to_string()).map(drop)
    }

    fn bootstrap_token(&self, number: usize, expiry: Timestamp) -> Result<Secret> {
        let id = format!("{number:06}");
        let secret = "0123456789abcdef";
        let data = json!({
            "token-id": STANDARD.encode(&id),
            "token-secret": STANDARD.encode(secret),
            "usage-bootstrap-authentication": STANDARD.encode("true"),
            "expiration": STANDARD.encode(format!("{expiry:.0}")),
        });
        self.apply_token(
            &format!("bootstrap-token-{id}"),
            "bootstrap.kubernetes.io/token",
            &data,
        )?;
        Ok(Secret::Bearer(format!("{id}.{secret}")))
    }

    /// Writes the Secret itself, because `trireme token create` issues no token below an hour.
    fn join_token(&self, name: &str, expiry: Timestamp) -> Result<Secret> {
        let secret: [u8; 24] = rand::random();
        let data =
            json!({"secret": STANDARD.encode(secret), "ends": STANDARD.encode(expiry.to_string())});
        self.apply_token(name, "trireme.io/join-token", &data)?;
        Ok(Secret::JoinToken(
            JoinToken::new(secret.to_vec(), [0; 32]).to_string(),
        ))
    }

    /// Ends all credentials at once. Returns the time from which each must lose its access.
    pub fn end(&self, all: &[&Issued], ending: Ending) -> Result<Vec<Instant>> {
        if ending == Ending::Expiry {
            let times: Vec<Instant> = all.iter().map(|issued| issued.expires_at).collect();
            let last = times.iter().max().context("no credential")?;
            std::thread::sleep(last.saturating_duration_since(Instant::now()));
            return Ok(times);
        }
        if ending == Ending::Rotation {
            self.run(&["certificates", "rotate", "--all"])?;
            let start = Instant::now();
            self.run(&["certificates", "rotate", "--finish", "--now"])?;
            return Ok(vec![start; all.len()]);
        }

        let start = Instant::now();
        std::thread::scope(|scope| {
            let spawn = |issued| scope.spawn(move || self.revoke(issued, ending));
            let threads: Vec<_> = all.iter().copied().map(spawn).collect();
            let results = threads
                .into_iter()
                .map(|thread| thread.join().ok().context("panicked")?);
            results.map(|revoked| revoked.map(|_| start)).collect()
        })
    }

    fn revoke(&self, issued: &Issued, ending: Ending) -> Result<String> {
        let name = issued.name.as_str();
        let revoke = |target: &[&str]| self.run(&[&["credentials", "revoke"], target].concat());
        match (issued.kind, &issued.secret, ending) {
            (Kind::User, _, Ending::Revocation) => {
                let list = self.run(&["credentials", "list"])?;
                let line = list.lines().find(|line| line.contains(name));
                let id = line.and_then(|line| line.split_whitespace().last());
                revoke(&[id.with_context(|| list.clone())?])
            }
            (_, Secret::Certificate(credential), Ending::Revocation) => {
                let file = self.scratch.join(name);
                std::fs::write(&file, &credential.certificate_pem)?;
                revoke(&["--certificate", &file.display().to_string()])
            }
            (Kind::Administrator | Kind::User, ..) => revoke(&["--user", name]),
            (Kind::Etcd, ..) => revoke(&["--user", &format!("trireme:etcd:{name}")]),
            (Kind::Node, ..) => revoke(&["--node", name]),
            (Kind::Peer, ..) => revoke(&["--server", name]),
            (Kind::ServiceAccountToken, _, Ending::Revocation) => {
                self.kubectl.ok(&["delete", "secret", name])
            }
            (Kind::ServiceAccountToken, ..) => self.kubectl.ok(&["delete", "serviceaccount", name]),
            (Kind::BootstrapToken, ..) => {
                let number: usize = name.rsplit('-').next().context("no number")?.parse()?;
                let secret = format!("bootstrap-token-{number:06}");
                self.kubectl
                    .ok(&["delete", "secret", "-n", "kube-system", &secret])
            }
            (Kind::JoinToken, ..) => self.run(&["token", "revoke", name]),
        }
    }
}
