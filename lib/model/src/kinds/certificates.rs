//! The kinds of the API group `certificates.k8s.io`.

use super::RuleSet;
use super::row::{READ_WRITE, Row, STATUS, grouped, subresource};

pub static CERTIFICATE_SIGNING_REQUEST: Row = Row {
    namespaced: false,
    short_names: &["csr"],
    subresources: &[subresource("approval", READ_WRITE), STATUS],
    ..grouped(
        "certificates.k8s.io",
        "io.k8s.api.certificates.v1",
        "CertificateSigningRequest",
        "certificatesigningrequests",
        "certificatesigningrequest",
        "/registry/certificates.k8s.io/certificatesigningrequests",
        RuleSet::CertificateSigningRequest,
    )
};
