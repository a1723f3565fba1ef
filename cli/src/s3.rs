//! The flags that select an S3 bucket for backups.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use trireme_daemon::backup::{Addressing, Bucket, BucketOptions, Encryption, TransferOptions};
use trireme_secret::Secret;

const DEFAULT_REGION: &str = "us-east-1";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum AddressingFlag {
    Path,
    VirtualHost,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum EncryptionFlag {
    #[value(name = "AES256")]
    Aes256,
    #[value(name = "aws:kms")]
    Kms,
}

#[derive(Args, Debug)]
pub struct S3Flags {
    /// S3 bucket for backups
    #[arg(long, value_name = "NAME")]
    s3_bucket: Option<String>,
    /// Folder in the bucket
    #[arg(long, value_name = "FOLDER")]
    s3_folder: Option<String>,
    /// URL of the S3 server [default: that of AWS in the region]
    #[arg(long, value_name = "URL", env = "AWS_ENDPOINT_URL")]
    s3_endpoint: Option<String>,
    /// Whether URLs name the bucket in the path or in the host name
    #[arg(long, value_name = "STYLE", value_enum, default_value_t = AddressingFlag::Path)]
    s3_addressing: AddressingFlag,
    /// Region of the bucket
    #[arg(
        long,
        value_name = "REGION",
        env = "AWS_REGION",
        default_value = DEFAULT_REGION
    )]
    s3_region: String,
    /// CA bundle for the S3 server's certificate
    #[arg(long, value_name = "FILE")]
    s3_ca_file: Option<PathBuf>,
    /// Server-side encryption of uploads [default: that of the bucket]
    #[arg(long, value_name = "ALGORITHM", value_enum, ignore_case = true)]
    s3_sse: Option<EncryptionFlag>,
    /// KMS key for the server-side encryption; implies --s3-sse aws:kms
    #[arg(long, value_name = "KEY")]
    s3_sse_kms_key_id: Option<String>,
    /// ID of the access key
    #[arg(
        long,
        value_name = "ID",
        env = "AWS_ACCESS_KEY_ID",
        hide_env_values = true
    )]
    s3_access_key: Option<String>,
    /// Secret of the access key
    #[arg(
        long,
        value_name = "SECRET",
        env = "AWS_SECRET_ACCESS_KEY",
        hide_env_values = true
    )]
    s3_secret_key: Option<Secret>,
    /// Session token of temporary credentials
    #[arg(
        long,
        value_name = "TOKEN",
        env = "AWS_SESSION_TOKEN",
        hide_env_values = true
    )]
    s3_session_token: Option<Secret>,
}

impl S3Flags {
    /// Returns the bucket that the flags select, or `None` if no S3 flag is set.
    pub fn bucket(self) -> Result<Option<Bucket>> {
        let Some(name) = self.s3_bucket else {
            return self.reject_unused_settings().map(|()| None);
        };
        let (access_key, secret_key) = self
            .s3_access_key
            .zip(self.s3_secret_key)
            .context("--s3-bucket requires --s3-access-key and --s3-secret-key")?;
        let endpoint = match self.s3_endpoint {
            Some(endpoint) => endpoint,
            None => format!("s3.{}.amazonaws.com", self.s3_region),
        };

        let encryption = match (self.s3_sse, self.s3_sse_kms_key_id) {
            (None, None) => None,
            (Some(EncryptionFlag::Aes256), None) => Some(Encryption::Aes256),
            (Some(EncryptionFlag::Aes256), Some(_)) => {
                bail!("--s3-sse-kms-key-id requires --s3-sse aws:kms")
            }
            (_, key_id) => Some(Encryption::Kms { key_id }),
        };

        let bucket = Bucket::new(BucketOptions {
            endpoint,
            addressing: match self.s3_addressing {
                AddressingFlag::Path => Addressing::Path,
                AddressingFlag::VirtualHost => Addressing::VirtualHost,
            },
            region: self.s3_region,
            name,
            folder: self.s3_folder.unwrap_or_default(),
            access_key,
            secret_key,
            session_token: self.s3_session_token.filter(|token| !token.is_empty()),
            ca: self.s3_ca_file.as_deref().map(read_file).transpose()?,
            encryption,
            transfer: TransferOptions::default(),
        })?;
        Ok(Some(bucket))
    }

    /// Fails if a setting shows that backups are meant to go to a bucket, although no bucket is named.
    fn reject_unused_settings(&self) -> Result<()> {
        let settings = self.explicit_settings();
        ensure!(
            settings.is_empty(),
            "S3 settings are present ({}), but no bucket is named: set --s3-bucket, or s3-bucket in the \
             configuration file",
            settings.join(", ")
        );
        if self.s3_access_key.is_some() || self.s3_endpoint.is_some() {
            tracing::warn!(
                "ignoring the AWS_* environment variables, because --s3-bucket is not set"
            );
        }
        Ok(())
    }

    /// Returns the flags, other than `--s3-bucket`, that the command line or the configuration file sets. The `AWS_*`
    /// environment variables do not count, because they may be meant for other programs.
    pub fn explicit_settings(&self) -> Vec<&'static str> {
        let region = Some(self.s3_region.clone()).filter(|region| region != DEFAULT_REGION);
        let settings = [
            ("--s3-folder", self.s3_folder.is_some()),
            (
                "--s3-endpoint",
                is_explicit(self.s3_endpoint.as_deref(), "AWS_ENDPOINT_URL"),
            ),
            (
                "--s3-addressing",
                self.s3_addressing != AddressingFlag::Path,
            ),
            ("--s3-region", is_explicit(region.as_deref(), "AWS_REGION")),
            ("--s3-ca-file", self.s3_ca_file.is_some()),
            ("--s3-sse", self.s3_sse.is_some()),
            ("--s3-sse-kms-key-id", self.s3_sse_kms_key_id.is_some()),
            (
                "--s3-access-key",
                is_explicit(self.s3_access_key.as_deref(), "AWS_ACCESS_KEY_ID"),
            ),
            (
                "--s3-secret-key",
                is_explicit(
                    self.s3_secret_key.as_ref().map(Secret::expose),
                    "AWS_SECRET_ACCESS_KEY",
                ),
            ),
            (
                "--s3-session-token",
                is_explicit(
                    self.s3_session_token.as_ref().map(Secret::expose),
                    "AWS_SESSION_TOKEN",
                ),
            ),
        ];
        settings
            .into_iter()
            .filter_map(|(flag, is_set)| is_set.then_some(flag))
            .collect()
    }
}

/// Returns true if a flag has a value that does not come from its environment variable.
fn is_explicit(value: Option<&str>, variable: &str) -> bool {
    let has_value = value.is_some_and(|value| !value.is_empty());
    has_value && value != std::env::var(variable).ok().as_deref()
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("failed to read {}", path.display()))
}
