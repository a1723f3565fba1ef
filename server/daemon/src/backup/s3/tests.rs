//! Tests of the client against servers and proxies that misbehave. The CLI's tests run the client against MinIO.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest, Sha256};

use super::mock::{MockServer, Operation, PART_BYTES, Response, State};
use super::transport::MAX_ATTEMPTS;
use super::{Bucket, Encryption, S3Error};

const NAME: &str = "x.backup";
const SINGLE_BYTES: usize = PART_BYTES;
const MULTIPART_BYTES: usize = 2 * PART_BYTES + 1;
const LOGIN_PAGE: &str = "<html>Sign in</html>";

fn content(size_bytes: usize) -> Vec<u8> {
    (0..size_bytes).map(|index| (index % 251) as u8).collect()
}

async fn upload(server: &MockServer, size_bytes: usize) -> Result<(), S3Error> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, content(size_bytes)).unwrap();
    server.bucket().upload(file.path(), NAME).await
}

/// Starts a server that answers every request for `operation` with `respond`, and handles other requests correctly.
fn answering(operation: Operation, respond: impl Fn() -> Response + Send + 'static) -> MockServer {
    MockServer::start(move |state, request| match request.operation == operation {
        true => respond(),
        false => state.handle(request),
    })
}

#[tokio::test]
async fn only_a_file_above_the_threshold_is_sent_in_parts() {
    for (size_bytes, parts) in [(SINGLE_BYTES, 0), (MULTIPART_BYTES, 3)] {
        let server = MockServer::start(State::handle);
        upload(&server, size_bytes).await.unwrap();

        let state = server.state();
        assert_eq!(state.objects[NAME], content(size_bytes));
        assert_eq!(state.count(Operation::UploadPart), parts);
    }
}

#[tokio::test]
async fn a_redirect_is_an_error_and_is_not_followed() {
    for status in [301, 302, 303, 307] {
        let server = answering(Operation::Put, move || {
            Response::new(status, "").with_header("location", "/login?session=secret")
        });
        let error = upload(&server, SINGLE_BYTES).await.unwrap_err();

        assert!(matches!(&error, S3Error::Redirected { location, .. } if location == "/login"));
        assert_eq!(server.state().count(Operation::Put), 1);
        assert_eq!(server.state().count(Operation::Get), 0);
    }
}

#[tokio::test]
async fn a_redirect_to_another_region_names_the_region() {
    let server = answering(Operation::List, || {
        Response::error(301, "PermanentRedirect").with_header("x-amz-bucket-region", "eu-west-1")
    });
    let error = server.bucket().list("").await.unwrap_err();
    assert!(matches!(error, S3Error::WrongRegion { region, .. } if region == "eu-west-1"));
}

#[tokio::test]
async fn an_error_document_with_status_200_is_an_error() {
    let server = answering(Operation::Put, || Response::error(200, "AccessDenied"));
    let error = upload(&server, SINGLE_BYTES).await.unwrap_err();

    assert_eq!(error.code(), Some("AccessDenied"));
    assert_eq!(server.state().count(Operation::Put), 1);
}

#[tokio::test]
async fn an_upload_that_a_proxy_swallows_fails() {
    let server = answering(Operation::Put, || Response::new(200, ""));
    let error = upload(&server, SINGLE_BYTES).await.unwrap_err();
    assert!(matches!(error, S3Error::NotStored { .. }), "{error}");
}

#[tokio::test]
async fn a_damaged_object_fails_verification_and_is_deleted() {
    let damages: [fn(&mut Vec<u8>); 3] = [
        |object| object.truncate(10),
        |object| object[10] ^= 1,
        |object| object.push(0),
    ];
    for damage in damages {
        for size_bytes in [SINGLE_BYTES, MULTIPART_BYTES] {
            let server = MockServer::start(move |state, request| {
                if request.operation == Operation::Get {
                    state.objects.values_mut().for_each(damage);
                }
                state.handle(request)
            });
            let error = upload(&server, size_bytes).await.unwrap_err();

            assert!(matches!(error, S3Error::Mismatch { .. }), "{error}");
            assert!(server.state().objects.is_empty());
        }
    }
}

#[tokio::test]
async fn an_object_that_cannot_be_read_fails_verification_and_is_kept() {
    let server = answering(Operation::Get, || Response::error(403, "AccessDenied"));
    let error = upload(&server, SINGLE_BYTES).await.unwrap_err();

    assert!(matches!(error, S3Error::NoChecksum { .. }), "{error}");
    assert!(server.state().objects.contains_key(NAME));
}

/// Starts a server that denies reads, and reports the checksum of what it stores after `alter` has changed that.
fn write_only(alter: fn(&mut State)) -> MockServer {
    MockServer::start(move |state, request| {
        let response = state.handle(request);
        alter(state);
        let stored = state.objects.get(NAME).unwrap_or(&request.body);
        match request.operation {
            Operation::Get => Response::error(403, "AccessDenied"),
            Operation::Put => response.with_header(
                "x-amz-checksum-sha256",
                &STANDARD.encode(Sha256::digest(stored)),
            ),
            Operation::CompleteMultipart => {
                let parts: Vec<u8> = stored.chunks(PART_BYTES).flat_map(Sha256::digest).collect();
                let checksum = STANDARD.encode(Sha256::digest(parts));
                let result = format!(
                    "<CompleteMultipartUploadResult><ChecksumSHA256>{checksum}-3</ChecksumSHA256></CompleteMultipartUploadResult>"
                );
                Response::new(200, result)
            }
            _ => response,
        }
    })
}

#[tokio::test]
async fn a_key_that_may_not_read_relies_on_the_checksum_and_the_listing() {
    for size_bytes in [SINGLE_BYTES, MULTIPART_BYTES] {
        upload(&write_only(|_| ()), size_bytes).await.unwrap();

        let corrupting =
            write_only(|state| state.objects.values_mut().for_each(|object| object[10] = 0));
        let error = upload(&corrupting, size_bytes).await.unwrap_err();
        assert!(matches!(error, S3Error::Mismatch { .. }), "{error}");

        let forgetting = write_only(|state| state.objects.clear());
        let error = upload(&forgetting, size_bytes).await.unwrap_err();
        assert!(matches!(error, S3Error::NotStored { .. }), "{error}");
    }
}

#[tokio::test]
async fn only_the_request_that_creates_an_object_has_the_encryption_headers() {
    let server = MockServer::start(|state, request| {
        let header = |name: &str| request.headers.get(name).map(String::as_str);
        let found = header("x-amz-server-side-encryption")
            .zip(header("x-amz-server-side-encryption-aws-kms-key-id"));
        let creates = matches!(
            request.operation,
            Operation::Put | Operation::CreateMultipart
        );
        match found == creates.then_some(("aws:kms", "key")) {
            true => state.handle(request),
            false => Response::error(403, "AccessDenied"),
        }
    });
    let mut options = server.options();
    options.encryption = Some(Encryption::Kms {
        key_id: Some("key".to_owned()),
    });
    let bucket = Bucket::new(options).unwrap();

    let file = tempfile::NamedTempFile::new().unwrap();
    for size_bytes in [SINGLE_BYTES, MULTIPART_BYTES] {
        std::fs::write(&file, content(size_bytes)).unwrap();
        bucket.upload(file.path(), NAME).await.unwrap();
    }
}

#[tokio::test]
async fn every_operation_survives_transient_errors() {
    let server = MockServer::start(|state, request| match state.count(request.operation) {
        1 => Response::error(503, "SlowDown"),
        2 => Response::error(200, "InternalError").interrupted(),
        3 => Response::new(502, "<html>Bad gateway</html>"),
        4 => Response::error(400, "RequestTimeout"),
        _ => state.handle(request),
    });
    upload(&server, SINGLE_BYTES).await.unwrap();
    upload(&server, MULTIPART_BYTES).await.unwrap();
    assert_eq!(server.bucket().list("").await.unwrap().len(), 1);
    server.bucket().delete(NAME).await.unwrap();
    assert!(server.state().objects.is_empty());
}

#[tokio::test]
async fn retries_are_bounded() {
    let server = answering(Operation::Put, || Response::error(503, "SlowDown"));
    let error = upload(&server, SINGLE_BYTES).await.unwrap_err();

    assert_eq!(error.code(), Some("SlowDown"));
    assert_eq!(server.state().count(Operation::Put), MAX_ATTEMPTS as usize);
}

#[tokio::test]
async fn an_interrupted_download_starts_again() {
    let server = MockServer::start(|state, request| match state.count(Operation::Get) {
        1 => state.handle(request).interrupted(),
        _ => state.handle(request),
    });
    server.state().objects.insert(NAME.to_owned(), content(100));

    let file = tempfile::NamedTempFile::new().unwrap();
    server.bucket().download(NAME, file.path()).await.unwrap();
    assert_eq!(std::fs::read(&file).unwrap(), content(100));
}

#[tokio::test]
async fn a_failed_multipart_upload_is_aborted() {
    let failures: [(Operation, fn() -> Response); 4] = [
        (Operation::UploadPart, || {
            Response::error(403, "AccessDenied")
        }),
        (Operation::UploadPart, || Response::new(200, LOGIN_PAGE)),
        (Operation::CompleteMultipart, || {
            Response::error(200, "InternalError")
        }),
        (Operation::CompleteMultipart, || {
            Response::new(200, LOGIN_PAGE)
        }),
    ];
    for (operation, respond) in failures {
        let server = answering(operation, respond);
        upload(&server, MULTIPART_BYTES).await.unwrap_err();

        let state = server.state();
        assert_eq!(state.count(Operation::AbortMultipart), 1);
        assert!(state.parts.is_none() && state.objects.is_empty());
    }
}

#[tokio::test]
async fn a_multipart_upload_survives_the_loss_of_its_last_response() {
    let server = MockServer::start(|state, request| {
        let response = state.handle(request);
        let is_first_completion = request.operation == Operation::CompleteMultipart
            && state.count(request.operation) == 1;
        match is_first_completion {
            true => response.interrupted(),
            false => response,
        }
    });
    upload(&server, MULTIPART_BYTES).await.unwrap();
    assert_eq!(server.state().count(Operation::CompleteMultipart), 2);
}

#[tokio::test]
async fn checksum_headers_are_sent_unless_the_server_rejects_them() {
    for is_required in [true, false] {
        let server = MockServer::start(move |state, request| {
            let mut names = request.headers.keys();
            let has_checksum = names.any(|name| name.starts_with("x-amz-checksum-"));
            let takes_checksum = matches!(
                request.operation,
                Operation::Put | Operation::CreateMultipart | Operation::UploadPart
            );
            match takes_checksum && has_checksum != is_required {
                true => Response::error(400, "InvalidRequest"),
                false => state.handle(request),
            }
        });
        upload(&server, SINGLE_BYTES).await.unwrap();
        upload(&server, MULTIPART_BYTES).await.unwrap();
    }
}

#[tokio::test]
async fn requests_adopt_the_time_of_a_server_that_reports_clock_skew() {
    let rejections: [fn() -> Response; 2] = [
        || {
            Response::error(403, "RequestTimeTooSkewed")
                .with_header("date", "Mon, 01 Jan 2001 12:00:00 GMT")
        },
        || {
            let fields =
                "<Code>RequestTimeTooSkewed</Code><ServerTime>2001-01-01T12:00:00Z</ServerTime>";
            Response::new(403, format!("<Error>{fields}</Error>"))
        },
    ];
    for reject in rejections {
        let server = MockServer::start(move |state, request| {
            match request.headers["x-amz-date"].starts_with("20010101T") {
                true => state.handle(request),
                false => reject(),
            }
        });
        upload(&server, SINGLE_BYTES).await.unwrap();

        assert_eq!(server.state().count(Operation::Put), 2);
        assert_eq!(server.state().count(Operation::Get), 1);
    }
}

#[tokio::test]
async fn a_listing_includes_all_pages() {
    let server = MockServer::start(State::handle);
    for name in ["a", "b1", "b2", "b3", "b4", "b5", "c"] {
        server.state().objects.insert(name.to_owned(), Vec::new());
    }
    let objects = server.bucket().list("b").await.unwrap();

    let names: Vec<&str> = objects.iter().map(|object| &*object.name).collect();
    assert_eq!(names, ["b1", "b2", "b3", "b4", "b5"]);
}

#[tokio::test]
async fn an_invalid_or_incomplete_listing_is_an_error() {
    for body in [
        "",
        LOGIN_PAGE,
        "<Error><Code>AccessDenied</Code></Error>",
        "<ListBucketResult><Contents><Key>a</Key>",
        "<ListBucketResult><Contents><Key>a</Key></Contents></ListBucketResult>",
        "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>",
        "<ListBucketResult><NextContinuationToken>same</NextContinuationToken></ListBucketResult>",
    ] {
        let server = answering(Operation::List, move || Response::new(200, body));
        assert!(server.bucket().list("").await.is_err(), "{body}");
    }
}

#[tokio::test]
async fn a_login_page_does_not_confirm_a_deletion() {
    let server = answering(Operation::Delete, || Response::new(200, LOGIN_PAGE));
    assert!(server.bucket().delete(NAME).await.is_err());
}
