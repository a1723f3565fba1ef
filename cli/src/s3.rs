//! The flags that select an S3 bucket for backups.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use trireme_daemon::backup::{Bucket, BucketOptions};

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
    /// Region of the bucket
    #[arg(
        long,
        value_name = "REGION",
        env = "AWS_REGION",
        default_value = "us-east-1"
    )]
    s3_region: String,
    /// CA bundle for the S3 server's certificate
    #[arg(long, value_name = "FILE")]
    s3_ca_file: Option<PathBuf>,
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
    s3_secret_key: Option<String>,
    /// Session token of temporary credentials
    #[arg(
        long,
        value_name = "TOKEN",
        env = "AWS_SESSION_TOKEN",
        hide_env_values = true
    )]
    s3_session_token: Option<String>,
}

impl S3Flags {
    /// Returns the bucket that the flags select, or `None` if `--s3-bucket` is not set.
    pub fn bucket(self) -> Result<Option<Bucket>> {
        let Some(name) = self.s3_bucket else {
            return Ok(None);
        };
        let (access_key, secret_key) = self
            .s3_access_key
            .zip(self.s3_secret_key)
            .context("--s3-bucket requires --s3-access-key and --s3-secret-key")?;
        let endpoint = match self.s3_endpoint {
            Some(endpoint) => endpoint,
            None => format!("s3.{}.amazonaws.com", self.s3_region),
        };

        let bucket = Bucket::new(BucketOptions {
            endpoint,
            region: self.s3_region,
            name,
            folder: self.s3_folder.unwrap_or_default(),
            access_key,
            secret_key,
            session_token: self.s3_session_token.filter(|token| !token.is_empty()),
            ca: self.s3_ca_file.as_deref().map(read_file).transpose()?,
        })?;
        Ok(Some(bucket))
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("failed to read {}", path.display()))
}
