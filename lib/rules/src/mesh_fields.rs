//! The state of every input of the mesh: implemented, rejected or warned about. `mesh_fields.txt` lists the fields of
//! Istio's kinds and of MeshConfig, the keys of TLS Secrets, the header operators, and what Istio reads of a Service.
//!
//! In that file, an unindented line holds a state and the message for the user. Each indented line after it holds a type
//! and its fields in that state. `FIELD=VALUE` gives one value a different state than its field. `tidy` checks that the
//! file lists every field of the schemas, and the mesh's generated tests check each state.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use serde_json::Value;
use trireme_model::istio::mesh_config::MeshConfig;
use trireme_model::status::FieldError;

use crate::checks::content::decoded_bytes;

/// The support for a field, with the message that admission returns if it is unsupported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Implemented,
    Rejected(&'static str),
    Warned(&'static str),
}

/// Returns the state of every field, by type and field name.
pub fn all() -> &'static BTreeMap<&'static str, BTreeMap<&'static str, State>> {
    static TYPES: OnceLock<BTreeMap<&str, BTreeMap<&str, State>>> = OnceLock::new();
    TYPES.get_or_init(|| {
        let mut types: BTreeMap<&str, BTreeMap<&str, State>> = BTreeMap::new();
        let mut state = State::Implemented;
        for line in include_str!("mesh_fields.txt").lines() {
            match line.split_once(' ') {
                Some(("", entry)) => {
                    let (name, fields) = entry.split_once(' ').unwrap_or((entry, ""));
                    let fields = fields.split(' ').map(|field| (field, state));
                    types.entry(name).or_default().extend(fields);
                }
                Some(("rejected:", reason)) => state = State::Rejected(reason),
                Some(("warned:", reason)) => state = State::Warned(reason),
                _ => state = State::Implemented,
            }
        }
        types
    })
}

/// Returns the state of a field that has the given value.
pub fn state(type_name: &str, field: &str, value: Option<&str>) -> Option<State> {
    let fields = all().get(type_name)?;
    let of_value = value.and_then(|value| fields.get(format!("{field}={value}").as_str()));
    of_value.or_else(|| fields.get(field)).copied()
}

/// An operator in a header value or access log format: `%NAME(ARGUMENT):LENGTH%`.
pub struct Operator<'a> {
    pub name: &'a str,
    argument: &'a str,
    length: Option<&'a str>,
}

impl Operator<'_> {
    pub(crate) fn check(&self) -> Result<(), String> {
        let needs_argument = [
            "REQ",
            "REQ_WITHOUT_QUERY",
            "RESP",
            "TRAILER",
            "DYNAMIC_METADATA",
        ]
        .contains(&self.name);
        let takes_argument = needs_argument
            || ["START_TIME", "GRPC_STATUS"].contains(&self.name)
            || self.name.contains("_CERT_V_");
        let problem = if state("Operator", self.name, None) != Some(State::Implemented) {
            "is not supported"
        } else if self.argument.is_empty() && needs_argument {
            "requires an argument"
        } else if !self.argument.is_empty() && !takes_argument {
            "takes no argument"
        } else if self
            .length
            .is_some_and(|length| length.parse::<u32>().is_err())
        {
            "has a length that is not a number"
        } else {
            return Ok(());
        };
        Err(format!("the operator %{}% {problem}", self.name))
    }
}

/// Returns the operators in a header value or access log format.
pub fn operators(format: &str) -> Vec<Operator<'_>> {
    let mut operators = Vec::new();
    let mut rest = format;
    while let Some((_, text)) = rest.split_once('%') {
        let (name, text) = text.split_at(text.find(['%', '(', ':']).unwrap_or(text.len()));
        // An argument can contain percent signs.
        let argument = text.strip_prefix('(').and_then(|text| text.split_once(')'));
        let (argument, text) = argument.unwrap_or(("", text));
        let (suffix, after) = text.split_once('%').unwrap_or((text, ""));
        if !name.is_empty() {
            operators.push(Operator {
                name,
                argument,
                length: suffix.strip_prefix(':'),
            });
        }
        rest = after;
    }
    operators
}

/// Returns the errors and the warnings about unsupported options in the YAML of a MeshConfig.
pub(crate) fn check_mesh_config(yaml: &str) -> (Vec<FieldError>, Vec<String>) {
    let (mut errors, mut warnings) = (Vec::new(), Vec::new());
    for path in MeshConfig::unsupported_fields(yaml) {
        let steps: Vec<&str> = path
            .split('.')
            .map(|step| step.split('[').next().unwrap_or(step))
            .collect();
        match state("MeshConfig", &steps.join("."), None) {
            Some(State::Rejected(reason)) => {
                errors.push(FieldError::forbidden(
                    "data[mesh]",
                    format!("{path}: {reason}"),
                ));
            }
            _ => warnings.push(format!("data[mesh]: {path} has no effect in this mesh")),
        }
    }

    let options: Value = trireme_yaml::from_str(yaml).unwrap_or_default();
    let providers = options["extensionProviders"]
        .as_array()
        .into_iter()
        .flatten();
    let formats = providers.map(|provider| &provider["envoyFileAccessLog"]["logFormat"]);
    for format in formats.chain([&options["accessLogFormat"]]) {
        for operator in operators(&format.to_string()) {
            warnings.extend(
                operator
                    .check()
                    .err()
                    .map(|problem| format!("data[mesh]: in an access log format, {problem}")),
            );
        }
    }
    (errors, warnings)
}

/// Returns the errors and the warnings about those labels and annotations of an object that only Istio reads.
pub(crate) fn check_metadata(kind: &str, object: &Value) -> (Vec<FieldError>, Vec<String>) {
    let (mut errors, mut warnings) = (Vec::new(), Vec::new());
    for (map, suffix) in [("labels", "Label"), ("annotations", "Annotation")] {
        let type_name = format!("{kind}{suffix}");
        for (key, _) in object["metadata"][map].as_object().into_iter().flatten() {
            let path = || format!("metadata.{map}[{key}]");
            match state(&type_name, key, None) {
                Some(State::Rejected(reason)) => errors.push(FieldError::forbidden(path(), reason)),
                Some(State::Warned(reason)) => warnings.push(format!("{}: {reason}", path())),
                Some(State::Implemented) | None => {}
            }
        }
    }
    (errors, warnings)
}

/// Returns warnings about the `data` of a TLS Secret that the mesh cannot use. Other programs may be able to use it, so
/// the Secret is not rejected.
pub(crate) fn secret_warnings(data: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    for (key, _) in data.as_object().into_iter().flatten() {
        if let Some(State::Warned(reason)) = state("Secret", key, None) {
            warnings.push(format!("data[{key}]: {reason}"));
        }
    }
    for (certificate, key) in [("tls.crt", "tls.key"), ("cert", "key")] {
        if data[certificate].is_string()
            && let Some(problem) = private_key_problem(
                &decoded_bytes(&data[certificate]),
                &decoded_bytes(&data[key]),
            )
        {
            warnings.push(format!("data[{key}]: the private key {problem}"));
        }
    }
    for key in ["ca.crl", "crl"] {
        let is_for_tls = key == "ca.crl" || data["cacert"].is_string();
        if is_for_tls && data[key].is_string() {
            let problem = revocation_list_problem(&decoded_bytes(&data[key]));
            warnings.extend(
                problem.map(|problem| format!("data[{key}]: the revocation list {problem}")),
            );
        }
    }
    warnings
}

/// Returns why the mesh's proxies cannot use the revocation lists of a Secret, and how to fix that.
pub fn revocation_list_problem(pem: &[u8]) -> Option<&'static str> {
    CertificateRevocationListDer::from_pem_slice(pem).err().map(|_| {
        "is not in PEM, so mesh proxies reject every peer; convert DER with `openssl crl -inform DER -in ca.der -out ca.crl`"
    })
}

/// Returns why the mesh's proxies cannot use a private key in PEM, and how to fix that. Other data has no problem.
pub fn private_key_problem(certificate: &[u8], pem: &[u8]) -> Option<&'static str> {
    let text = String::from_utf8_lossy(pem);
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Some(
            "is encrypted, so mesh gateways cannot use it; decrypt it with `openssl pkey -in tls.key -out plain.key`",
        );
    }
    let key = PrivateKeyDer::from_pem_slice(pem).ok()?;
    let Ok(key) = rustls::crypto::ring::sign::any_supported_type(&key) else {
        return Some(
            "is not RSA of 2048 to 4096 bits, P-256, P-384 or Ed25519, so mesh gateways cannot use it; create one with \
             `openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out tls.key` and reissue the certificate",
        );
    };

    let certificate = CertificateDer::from_pem_slice(certificate).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&certificate).ok()?;
    (key.public_key()?.as_ref() != certificate.public_key().raw)
        .then_some("does not match the first certificate")
}
