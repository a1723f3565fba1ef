//! The URLs of a bucket's objects, in path style or virtual-hosted style.

use anyhow::{Context, Result, ensure};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Url;

/// The characters that Signature Version 4 requires to be percent-encoded.
const ESCAPED_IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED_IN_QUERY.remove(b'/');

/// Where the name of a bucket goes in a URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Addressing {
    /// `https://HOST/BUCKET/KEY`
    Path,
    /// `https://BUCKET.HOST/KEY`
    VirtualHost,
}

/// The URL of a bucket, whose path ends with a slash.
pub(super) struct Address(Url);

impl Address {
    pub fn new(endpoint: &str, bucket: &str, addressing: Addressing) -> Result<Address> {
        let mut url = parse_endpoint(endpoint)
            .context("the S3 endpoint must have the form https://HOST[:PORT]")?;
        ensure!(
            !bucket.is_empty() && !bucket.contains(['/', ':']),
            "--s3-bucket takes a bucket's name; use --s3-folder for a path"
        );

        match addressing {
            Addressing::Path => {
                let bucket = utf8_percent_encode(bucket, ESCAPED_IN_PATH);
                url.set_path(&format!("/{bucket}/"));
            }
            Addressing::VirtualHost => {
                let domain = url.domain().context(
                    "virtual-host addressing requires an S3 endpoint with a DNS name; use --s3-addressing path",
                )?;
                ensure!(
                    is_dns_name(bucket),
                    "virtual-host addressing requires a bucket name that is a lowercase DNS name; use \
                     --s3-addressing path"
                );
                let host = format!("{bucket}.{domain}");
                url.set_host(Some(&host))
                    .with_context(|| format!("{host} is not a valid host name"))?;
            }
        }
        Ok(Address(url))
    }

    /// Returns the URL of the object `key`, or of the bucket if `key` is empty. The path and the query are in the
    /// canonical form of Signature Version 4.
    pub fn url(&self, key: &str, parameters: &[(&str, &str)]) -> Url {
        let mut url = self.0.clone();
        let key = utf8_percent_encode(key, ESCAPED_IN_PATH);
        url.set_path(&format!("{}{key}", self.0.path()));

        let mut parameters = parameters.to_vec();
        parameters.sort();
        let pairs: Vec<String> = parameters
            .iter()
            .map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, ESCAPED_IN_QUERY)))
            .collect();
        let query = pairs.join("&");
        url.set_query((!query.is_empty()).then_some(query.as_str()));
        url
    }
}

/// Returns `None` unless `text` is an HTTP or HTTPS URL without a path and a user. The scheme is optional.
fn parse_endpoint(text: &str) -> Option<Url> {
    let default_scheme = if text.contains("://") { "" } else { "https://" };
    let url = Url::parse(&format!("{default_scheme}{text}")).ok()?;

    let is_valid =
        url.scheme().starts_with("http") && url.path() == "/" && url.username().is_empty();
    is_valid.then_some(url)
}

fn is_dns_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    name.split('.')
        .all(|label| !label.is_empty() && label.bytes().all(is_allowed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bucket_is_in_the_path_or_in_the_host_name() {
        for (addressing, bucket_url) in [
            (Addressing::Path, "https://s3.test:9000/backups/"),
            (Addressing::VirtualHost, "https://backups.s3.test:9000/"),
        ] {
            let address = Address::new("s3.test:9000", "backups", addressing).unwrap();
            assert_eq!(address.url("", &[]).as_str(), bucket_url);

            let url = address.url("a b/c+d", &[("uploadId", "x/y"), ("partNumber", "1")]);
            let expected = format!("{bucket_url}a%20b/c%2Bd?partNumber=1&uploadId=x%2Fy");
            assert_eq!(url.as_str(), expected);
        }
    }

    #[test]
    fn only_virtual_host_addressing_requires_dns_names() {
        for (endpoint, bucket) in [("127.0.0.1", "backups"), ("s3.test", "Old_Backups")] {
            assert!(Address::new(endpoint, bucket, Addressing::Path).is_ok());
            assert!(Address::new(endpoint, bucket, Addressing::VirtualHost).is_err());
        }
    }
}
