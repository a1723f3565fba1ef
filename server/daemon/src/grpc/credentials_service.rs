//! The `trireme.v1.Credentials` gRPC service: the inventory, revocations and key rotations.

use std::collections::BTreeSet;
use std::sync::Arc;

use tonic::{Request, Response, Status};
use trireme_api::revocation::NODE_USER_PREFIX;
use trireme_api::{Permission, annotate_audit_event};
use trireme_identity::{CertificateAuthority, Credential};
use trireme_proto::v1::credentials_server::Credentials;
use trireme_proto::v1::revoke_request::Target;
use trireme_proto::v1::{
    FinishRotationRequest, GetRotationRequest, ListCredentialsReply, ListCredentialsRequest,
    RecordCertificateReply, RecordCertificateRequest, RevokeReply, RevokeRequest, RotationStatus,
    StartRotationRequest,
};

use crate::rotation::{Key, Rotator};
use crate::security::access::{inventory, members, records, revocation_list};
use crate::security::server_certificates::SERVER_USER_PREFIX;

/// Maximum number of revoked certificates and users. Every node keeps the list, which then has about 4 MB.
const MAX_REVOCATIONS: usize = 50_000;
/// Maximum length of a revoked name. X.509 allows 64 characters, but Kubernetes does not enforce that.
const MAX_NAME_BYTES: usize = 512;
const FINGERPRINT_DIGITS: usize = 64;

pub struct CredentialsService {
    pub rotator: Arc<Rotator>,
}

#[tonic::async_trait]
impl Credentials for CredentialsService {
    async fn list(
        &self,
        request: Request<ListCredentialsRequest>,
    ) -> Result<Response<ListCredentialsReply>, Status> {
        Permission::ListCredentials.require(&request).await?;
        let rotator = self.rotator.clone();
        records::catch_up(&rotator.replica).await?;
        // It verifies the signature of every certificate.
        let listing = tokio::task::spawn_blocking(move || {
            inventory::list(&rotator.replica, &rotator.credentials.trust)
        });
        let listed = listing.await;
        let credentials = listed.map_err(|error| Status::internal(error.to_string()))??;
        Ok(Response::new(ListCredentialsReply { credentials }))
    }

    async fn record(
        &self,
        request: Request<RecordCertificateRequest>,
    ) -> Result<Response<RecordCertificateReply>, Status> {
        Permission::RecordCredential.require(&request).await?;
        let pem = request.into_inner().certificate_pem;
        let trust = &self.rotator.credentials.trust;
        match inventory::record(&self.rotator.replica, trust, &pem).await? {
            true => Ok(Response::new(RecordCertificateReply {})),
            false => Err(Status::invalid_argument(
                "the cluster does not accept this certificate",
            )),
        }
    }

    async fn revoke(
        &self,
        request: Request<RevokeRequest>,
    ) -> Result<Response<RevokeReply>, Status> {
        Permission::RevokeCredential.require(&request).await?;
        let replica = &self.rotator.replica;
        let trust = &self.rotator.credentials.trust;
        records::catch_up(replica).await?;

        let list = revocation_list::without_nodes(&trust.revocations());
        if list.certificates.len() + list.names.len() >= MAX_REVOCATIONS {
            return Err(Status::resource_exhausted(format!(
                "the revocation list has {MAX_REVOCATIONS} entries; end the access by rotating the cluster CA instead"
            )));
        }

        let target = request.into_inner().target;
        let revoked = match target.ok_or_else(|| Status::invalid_argument("nothing to revoke"))? {
            Target::Fingerprint(fingerprint) => {
                check_fingerprint(&fingerprint)?;
                revocation_list::revoke_certificate(replica, &fingerprint).await?;
                format!("X509SHA256={fingerprint}")
            }
            Target::User(name) => {
                check_user(&name)?;
                revocation_list::revoke_user(replica, trust, &name).await?;
                format!("user {name}")
            }
            Target::Server(name) => {
                crate::grpc::cluster::check_name(&name)?;
                let all = replica.status().members;
                if all.values().any(|member| member.name == name) {
                    return Err(Status::failed_precondition(format!(
                        "{name} is a member; remove it with `trireme member remove`"
                    )));
                }
                members::revoke(replica, &self.rotator.cluster, &name).await?;
                format!("server {name}")
            }
        };
        annotate_audit_event("trireme.io/revoked", &revoked);
        tracing::info!(revoked, "revoked a credential");
        Ok(Response::new(RevokeReply {}))
    }

    async fn start_rotation(
        &self,
        request: Request<StartRotationRequest>,
    ) -> Result<Response<RotationStatus>, Status> {
        Permission::RotateCa.require(&request).await?;
        let request = request.into_inner();
        let keys = request.keys.iter().map(|name| parse_key(name));
        let keys = keys.collect::<Result<BTreeSet<Key>, Status>>()?;
        if keys.is_empty() {
            return Err(Status::invalid_argument("no key to rotate"));
        }
        annotate_audit_event("trireme.io/keys", &request.keys.join(","));

        let provided = provided_ca(request.ca_pem, request.ca_key_pem)?;
        if provided.is_some() && !keys.contains(&Key::ClusterCa) {
            return Err(Status::invalid_argument(
                "a CA was provided, but the keys to rotate do not include cluster-ca",
            ));
        }
        self.rotator
            .start(keys, provided, request.generate_ca)
            .await?;
        Ok(Response::new(self.rotator.status().await?))
    }

    async fn finish_rotation(
        &self,
        request: Request<FinishRotationRequest>,
    ) -> Result<Response<RotationStatus>, Status> {
        Permission::RotateCa.require(&request).await?;
        self.rotator.finish(request.into_inner().now).await?;
        Ok(Response::new(self.rotator.status().await?))
    }

    async fn get_rotation(
        &self,
        request: Request<GetRotationRequest>,
    ) -> Result<Response<RotationStatus>, Status> {
        Permission::ServerStatus.require(&request).await?;
        Ok(Response::new(self.rotator.status().await?))
    }
}

fn parse_key(name: &str) -> Result<Key, Status> {
    let key = Key::ALL.into_iter().find(|key| key.name() == name);
    key.ok_or_else(|| Status::invalid_argument(format!("unknown key {name:?}")))
}

fn provided_ca(
    certificate_pem: String,
    key_pem: String,
) -> Result<Option<CertificateAuthority>, Status> {
    if certificate_pem.is_empty() && key_pem.is_empty() {
        return Ok(None);
    }
    let ca = CertificateAuthority::provided(&Credential {
        certificate_pem,
        key_pem,
    });
    let ca = ca.map_err(|error| Status::invalid_argument(format!("invalid CA: {error}")))?;
    Ok(Some(ca))
}

fn check_fingerprint(fingerprint: &str) -> Result<(), Status> {
    let is_digit = |digit: u8| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
    match fingerprint.len() == FINGERPRINT_DIGITS && fingerprint.bytes().all(is_digit) {
        true => Ok(()),
        false => Err(Status::invalid_argument(format!(
            "a fingerprint has {FINGERPRINT_DIGITS} lower case hexadecimal digits"
        ))),
    }
}

fn check_user(name: &str) -> Result<(), Status> {
    let problem = if name.is_empty() || name.len() > MAX_NAME_BYTES {
        format!("a user name has 1 to {MAX_NAME_BYTES} bytes")
    } else if name.contains(char::is_control) {
        "a user name has no control characters; revoke the certificate by its ID".to_owned()
    } else if name.starts_with(NODE_USER_PREFIX) {
        "this user is a node; use `trireme credentials revoke --node`".to_owned()
    } else if name.starts_with(SERVER_USER_PREFIX) {
        "this user is a server; use `trireme credentials revoke --server`".to_owned()
    } else if name.starts_with("system:serviceaccount:") {
        "this user is a service account; delete the ServiceAccount to revoke its tokens".to_owned()
    } else {
        return Ok(());
    };
    Err(Status::invalid_argument(problem))
}
