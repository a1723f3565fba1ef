//! AWS Signature Version 4, for requests to S3.

use jiff::Timestamp;
use reqwest::{Method, Url};
use ring::hmac;
use sha2::{Digest, Sha256};
use trireme_secret::Secret;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// The credentials and the region with which requests are signed.
pub(super) struct Signer {
    pub region: String,
    pub access_key: String,
    pub secret_key: Secret,
    pub session_token: Option<Secret>,
}

/// The parts of a request that its signature covers.
pub(super) struct Request<'a> {
    pub method: &'a Method,
    /// The URL, whose query must be encoded and sorted by name.
    pub url: &'a Url,
    /// Additional headers, with lowercase names.
    pub headers: &'a [Header],
    /// The SHA-256 hash of the body, in hexadecimal.
    pub body_hash: &'a str,
}

#[derive(Clone)]
pub(super) struct Header {
    pub name: &'static str,
    pub value: String,
}

impl Header {
    pub fn new(name: &'static str, value: &str) -> Header {
        Header {
            name,
            value: value.to_owned(),
        }
    }
}

impl Signer {
    /// Returns the headers that authenticate `request`: `authorization`, followed by the headers that it covers.
    pub fn sign(&self, request: &Request, now: Timestamp) -> Vec<Header> {
        let time = now.strftime("%Y%m%dT%H%M%SZ").to_string();
        let date = now.strftime("%Y%m%d").to_string();

        let mut headers = vec![
            Header::new("host", request.url.authority()),
            Header::new("x-amz-content-sha256", request.body_hash),
            Header::new("x-amz-date", &time),
        ];
        if let Some(token) = &self.session_token {
            headers.push(Header::new("x-amz-security-token", token.expose()));
        }
        headers.extend_from_slice(request.headers);
        // The canonical request needs the headers sorted by name.
        headers.sort_by_key(|header| header.name);

        let scope = format!("{date}/{}/s3/aws4_request", self.region);
        let request_hash = hex::encode(Sha256::digest(canonical_request(request, &headers)));
        let string_to_sign = format!("{ALGORITHM}\n{time}\n{scope}\n{request_hash}");
        let signature = hex::encode(hmac_sha256(&self.signing_key(&scope), &string_to_sign));

        let authorization = format!(
            "{ALGORITHM} Credential={}/{scope}, SignedHeaders={}, Signature={signature}",
            self.access_key,
            header_names(&headers)
        );
        headers.insert(0, Header::new("authorization", &authorization));
        headers
    }

    /// Derives the key for one credential scope, by signing each part of the scope with the previous result.
    fn signing_key(&self, scope: &str) -> Vec<u8> {
        let mut key = format!("AWS4{}", self.secret_key.expose()).into_bytes();
        for part in scope.split('/') {
            key = hmac_sha256(&key, part);
        }
        key
    }
}

fn canonical_request(request: &Request, headers: &[Header]) -> String {
    let mut header_lines = String::new();
    for Header { name, value } in headers {
        header_lines += &format!("{name}:{value}\n");
    }

    [
        request.method.as_str(),
        request.url.path(),
        request.url.query().unwrap_or_default(),
        &header_lines,
        &header_names(headers),
        request.body_hash,
    ]
    .join("\n")
}

fn header_names(headers: &[Header]) -> String {
    let names: Vec<_> = headers.iter().map(|header| header.name).collect();
    names.join(";")
}

fn hmac_sha256(key: &[u8], text: &str) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}
