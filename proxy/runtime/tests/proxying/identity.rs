//! Workload certificate tests: issuance, renewal, and exposure to applications in the pod.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use rcgen::{
    CertificateParams, CertificateSigningRequestParams, CertifiedIssuer, KeyPair, SanType,
};
use trireme_proxy::Shared;
use trireme_proxy::identity::{
    Identity, ROOT_CA_SECRET, WORKLOAD_SECRET, workload_api, write_files,
};
use trireme_proxy_xds::pb::envoy::config::core::v3::{DataSource, data_source::Specifier};
use trireme_proxy_xds::pb::envoy::extensions::transport_sockets::tls::v3 as tls;
use trireme_proxy_xds::pb::spiffe::workload::{X509BundlesResponse, X509SvidResponse};
use trireme_proxy_xds::{Kind, node, pack};

use super::discovery::{ControlPlane, start_proxy};
use super::support::run;

const WEB: &str = "spiffe://cluster.local/ns/shop/sa/web";

struct Mesh {
    plane: ControlPlane,
    ca: CertifiedIssuer<'static, KeyPair>,
    proxy: Arc<Shared>,
}

/// The proxy's rejection of an xDS response.
#[derive(Debug)]
struct Nack {
    message: String,
}

impl Mesh {
    async fn start() -> Mesh {
        let plane = ControlPlane::default();
        let proxy = start_proxy(vec![plane.listen().await.0.to_string()], None);
        let ca = CertifiedIssuer::self_signed(
            CertificateParams::default(),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("key"),
        );
        Mesh {
            plane,
            ca: ca.expect("create the CA"),
            proxy,
        }
    }

    /// Waits for the proxy's next certificate signing request (CSR), which is attached to an xDS request of type
    /// `kind`. The first CSR on a stream is attached to the CDS request, and later CSRs are attached to SDS requests.
    async fn next_csr(&self, kind: Kind) -> String {
        let node = loop {
            if let Some(node) = self.plane.request(kind).await.node {
                break node;
            }
        };
        node::certificate_request(&node)
            .expect("the node should carry a CSR")
            .to_owned()
    }

    /// Signs the PEM-encoded CSR in `request` and sends the certificate to the proxy. The certificate expires
    /// `ttl_secs` after the proxy's start. Returns the NACK if the proxy rejects the certificate.
    async fn issue(&self, request: &str, ttl_secs: u64) -> Result<rcgen::Certificate, Nack> {
        let mut csr = CertificateSigningRequestParams::from_pem(request).expect("valid CSR");
        csr.params.subject_alt_names = vec![SanType::URI(WEB.try_into().expect("valid URI"))];
        csr.params.not_before = rcgen::date_time_ymd(1970, 1, 1);
        csr.params.not_after = csr.params.not_before + Duration::from_secs(ttl_secs);
        let certificate = csr.signed_by(&self.ca).expect("certificate");
        let inline = |pem| {
            Some(DataSource {
                specifier: Some(Specifier::InlineString(pem)),
                ..DataSource::default()
            })
        };
        let workload_certificate = tls::TlsCertificate {
            certificate_chain: inline(certificate.pem()),
            ..Default::default()
        };
        let validation = tls::CertificateValidationContext {
            trusted_ca: inline(self.ca.pem()),
            ..Default::default()
        };
        let secrets = [
            (
                WORKLOAD_SECRET,
                tls::secret::Type::TlsCertificate(workload_certificate),
            ),
            (
                ROOT_CA_SECRET,
                tls::secret::Type::ValidationContext(validation),
            ),
        ];

        let secrets = secrets.map(|(name, content)| {
            (
                name,
                pack(&tls::Secret {
                    name: name.into(),
                    r#type: Some(content),
                }),
            )
        });
        self.plane.send(Kind::Secret, "s", secrets.into(), &[]);
        self.plane
            .acknowledged(Kind::Secret, "s")
            .await
            .map_or(Ok(certificate), |message| Err(Nack { message }))
    }
}

#[test]
fn renewal_uses_new_key_and_keeps_old_certificate_until_issued() {
    run(async {
        let mesh = Mesh::start().await;
        let first = mesh.next_csr(Kind::Cluster).await;
        mesh.issue(&first, 4).await.expect("accepted");
        let before = mesh.proxy.secrets().1;
        let second = mesh.next_csr(Kind::Secret).await;
        let Nack { message: nack } = mesh
            .issue(&first, 3600)
            .await
            .expect_err("a certificate for the old key should be rejected");
        assert!(nack.contains("does not match the proxy's CSR"), "{nack}");
        assert_eq!(mesh.proxy.secrets().1, before);
        mesh.issue(&second, 3600).await.expect("accepted");
        assert_ne!(
            mesh.proxy.secrets().1[WORKLOAD_SECRET].private_key,
            before[WORKLOAD_SECRET].private_key
        );
        assert_eq!(Identity::current(&mesh.proxy).expect("identity").name, WEB);
    });
}

#[test]
fn renewal_without_response_is_retried_on_new_stream() {
    run(async {
        let mesh = Mesh::start().await;
        let first = mesh.next_csr(Kind::Cluster).await;
        mesh.issue(&first, 4).await.expect("accepted");
        let ignored = mesh.next_csr(Kind::Secret).await;
        let third = mesh.next_csr(Kind::Cluster).await;
        assert!(third != first && third != ignored);
        mesh.issue(&third, 3600).await.expect("accepted");
    });
}

async fn next<M: Message + Default>(response: &mut http::Response<h2::RecvStream>) -> M {
    let frame = response
        .body_mut()
        .data()
        .await
        .expect("message")
        .expect("read the message");
    M::decode(&frame[5..]).expect("valid message")
}

#[test]
fn workload_api_streams_identity_and_renewals() {
    run(async {
        let mesh = Mesh::start().await;
        let directory = tempfile::tempdir().expect("directory");
        let socket = directory.path().join("socket");
        workload_api::listen(mesh.proxy.clone(), &socket).expect("listening");
        tokio::task::spawn_local(write_files(mesh.proxy.clone(), directory.path().into()));
        let stream = tokio::net::UnixStream::connect(&socket)
            .await
            .expect("connected");
        let (client, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
        tokio::task::spawn_local(connection);
        let call = async |method: &str, guard: &str| {
            let request =
                http::Request::post(format!("http://localhost/SpiffeWorkloadAPI/{method}"))
                    .header("workload.spiffe.io", guard);
            let mut client = client.clone().ready().await.expect("ready");
            let (response, mut body) = client
                .send_request(request.body(()).expect("valid"), false)
                .expect("sent");
            body.send_data(Bytes::from_static(&[0; 5]), true)
                .expect("sent");
            response.await.expect("response")
        };
        assert_eq!(
            call("FetchX509SVID", "true").await.headers()["grpc-status"],
            "14"
        );
        let request = mesh.next_csr(Kind::Cluster).await;
        let first = mesh.issue(&request, 3600).await.expect("accepted");
        assert_eq!(
            call("FetchX509SVID", "no").await.headers()["grpc-status"],
            "3"
        );
        assert_eq!(
            call("FetchJWTSVID", "true").await.headers()["grpc-status"],
            "12"
        );
        let bundles: X509BundlesResponse = next(&mut call("FetchX509Bundles", "true").await).await;
        assert_eq!(
            bundles.bundles["spiffe://cluster.local"],
            mesh.ca.der().to_vec()
        );

        let mut watch = call("FetchX509SVID", "true").await;
        let svid = next::<X509SvidResponse>(&mut watch).await.svids.remove(0);
        assert_eq!(
            (&*svid.spiffe_id, &svid.x509_svid),
            (WEB, &first.der().to_vec())
        );
        let key = KeyPair::try_from(svid.x509_svid_key).expect("PKCS #8");
        assert!(
            first
                .der()
                .windows(key.public_key_raw().len())
                .any(|window| window == key.public_key_raw())
        );
        let second = mesh.issue(&request, 7200).await.expect("accepted");
        assert_eq!(
            next::<X509SvidResponse>(&mut watch).await.svids[0].x509_svid,
            second.der().to_vec()
        );
        let written = |name: &str| {
            std::fs::read_to_string(directory.path().join(name)).expect("read the file")
        };
        assert_eq!(
            [written("cert-chain.pem"), written("root-cert.pem")],
            [second.pem(), mesh.ca.pem()]
        );
    });
}
