//! Tests of the S3 flags, and of the client against MinIO.

use std::os::unix::fs::FileExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use clap::Parser;
use tempfile::TempDir;

use super::*;

const USER: &str = "test";
const PASSWORD: &str = "not-a-secret";
/// The smallest part that S3 accepts.
const PART_BYTES: u64 = 5 << 20;
const START_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    s3: S3Flags,
}

#[test]
fn a_setting_without_a_bucket_is_an_error() {
    assert!(
        Arguments::parse_from(["test"])
            .s3
            .bucket()
            .unwrap()
            .is_none()
    );

    for (flag, value) in [
        ("--s3-folder", "production"),
        ("--s3-endpoint", "s3.test"),
        ("--s3-addressing", "virtual-host"),
        ("--s3-region", "test-1"),
        ("--s3-ca-file", "ca.pem"),
        ("--s3-sse", "AES256"),
        ("--s3-sse-kms-key-id", "key"),
        ("--s3-access-key", "id"),
        ("--s3-secret-key", "secret"),
        ("--s3-session-token", "token"),
    ] {
        let flags = Arguments::parse_from(["test", flag, value]).s3;
        let error = flags.bucket().unwrap_err().to_string();
        assert!(
            error.contains(flag) && error.contains("--s3-bucket"),
            "{error}"
        );
    }
}

struct Minio {
    process: Child,
    address: String,
    directory: TempDir,
}

impl Minio {
    /// Starts a server with the bucket `backups`.
    fn start(program: &Path) -> Minio {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        std::fs::create_dir_all(data.join("backups")).unwrap();

        let address = trireme_testing::reserve_address().to_string();
        let process = Command::new(program)
            .args(["server", "--address", &address])
            .arg(data)
            .env("HOME", directory.path())
            .env("MINIO_UPDATE", "off")
            .env("MINIO_BROWSER", "off")
            .env("MINIO_ROOT_USER", USER)
            .env("MINIO_ROOT_PASSWORD", PASSWORD)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Minio {
            process,
            address,
            directory,
        }
    }

    /// Returns a client, once the server is ready.
    async fn bucket(&self, transfer: TransferOptions) -> Bucket {
        let options = BucketOptions {
            endpoint: format!("http://{}", self.address),
            addressing: Addressing::Path,
            region: DEFAULT_REGION.to_owned(),
            name: "backups".to_owned(),
            folder: "a b&c".to_owned(),
            access_key: USER.to_owned(),
            secret_key: PASSWORD.into(),
            session_token: None,
            ca: None,
            encryption: None,
            transfer,
        };
        let bucket = Bucket::new(options).unwrap();

        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(error) = bucket.list("").await {
            assert!(Instant::now() < deadline, "MinIO did not start: {error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        bucket
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

#[tokio::test]
async fn single_and_multipart_uploads_round_trip_through_minio() {
    let program = trireme_testing::peers().join("minio/minio");
    if !program.exists() {
        return trireme_testing::skip("requires MinIO (run scripts/peers.sh)");
    }
    let minio = Minio::start(&program);
    let transfer = TransferOptions {
        multipart_threshold_bytes: PART_BYTES,
        part_bytes: PART_BYTES,
        initial_backoff: Duration::from_millis(20),
    };
    let bucket = minio.bucket(transfer).await;
    let file = minio.directory.path().join("file");
    let copy = minio.directory.path().join("copy");

    for (name, size_bytes) in [("single", 1000), ("multipart", PART_BYTES + 1000)] {
        let content: Vec<u8> = (0..size_bytes).map(|index| (index % 251) as u8).collect();
        std::fs::write(&file, &content).unwrap();
        bucket.upload(&file, name).await.unwrap();

        assert_eq!(bucket.list(name).await.unwrap()[0].size_bytes, size_bytes);
        bucket.download(name, &copy).await.unwrap();
        assert!(std::fs::read(&copy).unwrap() == content, "{name} differs");
    }
}

#[tokio::test]
#[ignore = "needs 6 GB of disk space"]
async fn a_file_above_the_limit_of_a_single_upload_reaches_minio() {
    const SIZE_BYTES: u64 = (5 << 30) + 1000;
    const MARK_INTERVAL_BYTES: usize = 100 << 20;

    let program = trireme_testing::peers().join("minio/minio");
    if !program.exists() {
        return trireme_testing::skip("requires MinIO (run scripts/peers.sh)");
    }
    let minio = Minio::start(&program);
    let bucket = minio.bucket(TransferOptions::default()).await;

    // The file is sparse, but each part differs from the others.
    let path = minio.directory.path().join("file");
    let file = std::fs::File::create(&path).unwrap();
    file.set_len(SIZE_BYTES).unwrap();
    for offset in (0..SIZE_BYTES).step_by(MARK_INTERVAL_BYTES) {
        file.write_all_at(&offset.to_be_bytes(), offset).unwrap();
    }

    // An upload reads the object back, and compares it with the file.
    bucket.upload(&path, "large").await.unwrap();
    assert_eq!(
        bucket.list("large").await.unwrap()[0].size_bytes,
        SIZE_BYTES
    );
}
