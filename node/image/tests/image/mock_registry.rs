//! Pull tests against a mock registry, for cases that docker-registry cannot produce: bearer tokens, corrupt content
//! and request counting.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use base64::Engine;
use sha2::{Digest, Sha256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use trireme_image::{ImageError, ImageStore, PullProgress, PullSecrets, Registries};

/// An in-memory registry that serves one image.
#[derive(Default)]
struct Stub {
    /// Response bodies by request path.
    content: BTreeMap<String, Vec<u8>>,
    /// If true, requests need a bearer token, which is issued to `user:s3cret`.
    bearer: bool,
    /// Redirects all requests to this address.
    redirect: Option<String>,
    /// Closes the connection after this many bytes of the layer, and supports `Range`.
    cut_after: Option<usize>,
    /// Received requests, including their query strings.
    request_log: Mutex<Vec<String>>,
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

impl Stub {
    /// Creates a registry that serves `app:v1`, with one layer compressed by `compress`.
    fn with_layer(compress: impl Fn(&[u8]) -> Vec<u8>) -> Self {
        let mut tar = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(4);
        tar.append_data(&mut header, "file", &b"data"[..])
            .expect("append");
        let plain = tar.into_inner().expect("tar");
        let blob = compress(&plain);
        let config = format!(
            r#"{{"architecture":"amd64","os":"linux","rootfs":{{"type":"layers","diff_ids":["{}"]}}}}"#,
            digest(&plain)
        )
        .into_bytes();
        let manifest = format!(
            r#"{{"schemaVersion":2,"config":{{"digest":"{}","size":{}}},"layers":[{{"digest":"{}","size":{}}}]}}"#,
            digest(&config),
            config.len(),
            digest(&blob),
            blob.len()
        );
        let mut stub = Stub::default();
        stub.content
            .insert(format!("/v2/app/blobs/{}", digest(&blob)), blob);
        stub.content
            .insert(format!("/v2/app/blobs/{}", digest(&config)), config);
        stub.content
            .insert("/v2/app/manifests/v1".to_string(), manifest.into_bytes());
        stub
    }

    fn blob_path(&self) -> String {
        // Find the layer among the served blobs. It is the only one whose content is not JSON.
        self.content
            .iter()
            .find(|(_, c)| !c.starts_with(b"{"))
            .map(|(path, _)| path.clone())
            .expect("a layer")
    }

    fn requests(&self, part: &str) -> usize {
        let seen = self.request_log.lock().expect("lock");
        seen.iter().filter(|s| s.contains(part)).count()
    }
}

async fn serve(stub: Arc<Stub>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
    let address = listener.local_addr().expect("address").to_string();
    let server_address = address.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(respond(stream, stub.clone(), server_address.clone()));
        }
    });
    address
}

async fn respond(mut stream: TcpStream, stub: Arc<Stub>, address: String) {
    let mut request = Vec::new();
    let mut buffer = [0u8; 4096];
    while !request.windows(4).any(|w| w == b"\r\n\r\n") {
        match stream.read(&mut buffer).await {
            // Close a connection that starts a TLS handshake.
            Ok(count) if count > 0 && buffer[0] != 0x16 => {
                request.extend_from_slice(&buffer[..count])
            }
            _ => return,
        }
    }

    let text = String::from_utf8_lossy(&request).into_owned();
    let target = text.split(' ').nth(1).unwrap_or("").to_string();
    let method = text.split(' ').next().unwrap_or("");
    stub.request_log
        .lock()
        .expect("lock")
        .push(format!("{method} {target}"));

    let header = |name: &str| {
        text.lines().find_map(|l| {
            l.to_ascii_lowercase()
                .starts_with(name)
                .then(|| l[name.len()..].trim().to_string())
        })
    };
    let authorization = header("authorization:").unwrap_or_default();
    let path = target.split('?').next().unwrap_or("").to_string();
    let expected = base64::engine::general_purpose::STANDARD.encode("user:s3cret");
    let cut_after = stub.cut_after.filter(|_| path == stub.blob_path());
    let (status, extra, body) = if let Some(other) = &stub.redirect {
        (
            "307 Moved",
            format!("Location: http://{other}{target}\r\n"),
            Vec::new(),
        )
    } else if let Some(range) = header("range: bytes=") {
        let offset: usize = range.trim_end_matches('-').parse().unwrap();
        let blob = &stub.content[&path];
        (
            "206 Partial",
            format!("Content-Range: bytes {range}{}/*\r\n", blob.len() - 1),
            blob[offset..].to_vec(),
        )
    } else if path == "/token" {
        if authorization == format!("Basic {expected}") {
            ("200 OK", String::new(), br#"{"token":"granted"}"#.to_vec())
        } else {
            let message = br#"{"errors":[{"code":"DENIED","message":"wrong password, friend"}]}"#;
            ("401 Unauthorized", String::new(), message.to_vec())
        }
    } else if stub.bearer && authorization != "Bearer granted" {
        let challenge = format!(
            "WWW-Authenticate: Bearer realm=\"http://{address}/token\",service=\"stub\",scope=\"repository:app:pull\"\r\n"
        );
        ("401 Unauthorized", challenge, Vec::new())
    } else if let Some(content) = stub.content.get(&path) {
        (
            "200 OK",
            format!("Docker-Content-Digest: {}\r\n", digest(content)),
            content.clone(),
        )
    } else {
        ("404 Not Found", String::new(), Vec::new())
    };

    let head = format!(
        "HTTP/1.1 {status}\r\n{extra}Content-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    let _ = stream.write_all(head.as_bytes()).await;
    if method != "HEAD" {
        let _ = stream
            .write_all(&body[..body.len().min(cut_after.unwrap_or(usize::MAX))])
            .await;
    }
    let _ = stream.shutdown().await;
}

async fn store(root: &Path, address: &str) -> ImageStore {
    let yaml = format!("mirrors: {{\"{address}\": {{endpoint: [\"http://{address}\"]}}}}");
    let registries = Registries::parse(&yaml, Path::new("registries.yaml")).expect("yaml");
    ImageStore::open(root, registries).await.expect("open")
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    use std::io::Write;
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).expect("gzip");
    encoder.finish().expect("gzip")
}

#[tokio::test(flavor = "multi_thread")]
async fn bearer_tokens_are_fetched() {
    let mut stub = Stub::with_layer(gzip);
    stub.bearer = true;
    let stub = Arc::new(stub);
    let address = serve(stub.clone()).await;
    let root = tempfile::tempdir().expect("directory");
    let images = store(root.path(), &address).await;
    let name = format!("{address}/app:v1");
    let error = images
        .pull(&name, &PullSecrets::none())
        .await
        .expect_err("the pull should fail");
    assert!(matches!(error, ImageError::Denied { .. }), "{error}");
    assert!(
        error.to_string().contains("wrong password, friend"),
        "{error}"
    );
    let mut secrets = PullSecrets::none();
    let json = format!(r#"{{"auths":{{"{address}":{{"username":"user","password":"s3cret"}}}}}}"#);
    secrets
        .add_docker_config_json(json.as_bytes())
        .expect("secret");
    let image = images.pull(&name, &secrets).await.expect("pull");
    assert_eq!(
        std::fs::read(image.layers[0].join("file")).expect("file"),
        b"data"
    );
    assert!(stub.requests("scope=repository%3Aapp%3Apull") > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_pulls_download_a_layer_once() {
    let stub = Arc::new(Stub::with_layer(|plain| {
        zstd::encode_all(plain, 1).expect("zstd")
    }));
    let address = serve(stub.clone()).await;
    let root = tempfile::tempdir().expect("directory");
    let images = store(root.path(), &address).await;
    let mut tasks = Vec::new();
    for _ in 0..10 {
        let images = images.clone();
        let name = format!("{address}/app:v1");
        tasks.push(tokio::spawn(async move {
            images.pull(&name, &PullSecrets::none()).await
        }));
    }
    for task in tasks {
        task.await.expect("task").expect("pull");
    }
    assert_eq!(stub.requests(&stub.blob_path()), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn digest_and_size_mismatches_are_rejected() {
    // The pull fails if a layer blob does not match its digest.
    let mut stub = Stub::with_layer(|plain| plain.to_vec());
    let path = stub.blob_path();
    stub.content.get_mut(&path).expect("blob")[600] ^= 1;
    let address = serve(Arc::new(stub)).await;
    let root = tempfile::tempdir().expect("directory");
    let images = store(root.path(), &address).await;
    let name = format!("{address}/app:v1");
    let error = images
        .pull(&name, &PullSecrets::none())
        .await
        .expect_err("the pull should fail");
    assert!(
        error.to_string().contains("expected digest sha256:"),
        "{error}"
    );
    assert_eq!(images.get(&name).expect("get"), None);

    // The pull fails if a layer blob is longer than the manifest declares.
    let mut stub = Stub::with_layer(|plain| plain.to_vec());
    let path = stub.blob_path();
    stub.content
        .get_mut(&path)
        .expect("blob")
        .extend_from_slice(&[0; 100_000]);
    let address = serve(Arc::new(stub)).await;
    let images = store(root.path(), &address).await;
    let error = images
        .pull(&format!("{address}/app:v1"), &PullSecrets::none())
        .await
        .expect_err("the pull should fail");
    assert!(error.to_string().contains("longer than"), "{error}");

    // The pull fails if the uncompressed layer does not match the diff ID in the image config.
    let mut stub = Stub::with_layer(gzip);
    let manifest = stub.content["/v2/app/manifests/v1"].clone();
    let other = gzip(&[0; 1024]);
    let text = String::from_utf8(manifest).expect("text");
    let old = stub
        .blob_path()
        .rsplit('/')
        .next()
        .expect("digest")
        .to_string();
    let size = stub.content[&stub.blob_path()].len();
    let text = text.replace(&old, &digest(&other)).replace(
        &format!("\"size\":{size}}}]"),
        &format!("\"size\":{}}}]", other.len()),
    );
    stub.content
        .insert("/v2/app/manifests/v1".to_string(), text.into_bytes());
    stub.content
        .insert(format!("/v2/app/blobs/{}", digest(&other)), other);
    let address = serve(Arc::new(stub)).await;
    let images = store(root.path(), &address).await;
    let error = images
        .pull(&format!("{address}/app:v1"), &PullSecrets::none())
        .await
        .expect_err("the pull should fail");
    assert!(matches!(error, ImageError::Digest { .. }), "{error}");
    // The failed pulls must leave no temporary files. Check every staging directory under `unfinished`, because each
    // open image store has its own.
    let left = std::fs::read_dir(root.path().join("unfinished"))
        .expect("list")
        .flat_map(|server_address| {
            std::fs::read_dir(server_address.expect("entry").path()).expect("list")
        })
        .count();
    assert_eq!(left, 0, "staging directories must be empty");
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_registry_is_reported() {
    let root = tempfile::tempdir().expect("directory");
    let images = store(root.path(), "127.0.0.1:1").await;
    let error = images
        .pull("127.0.0.1:1/app:v1", &PullSecrets::none())
        .await
        .expect_err("the pull should fail");
    assert!(matches!(error, ImageError::Pull { .. }), "{error}");
    assert!(
        error
            .to_string()
            .to_lowercase()
            .contains("connection refused"),
        "{error}"
    );
    let error = images
        .pull("Bad/Name", &PullSecrets::none())
        .await
        .expect_err("the pull should fail");
    assert_eq!(error.reason(), "InvalidImageName");
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_image_is_not_downloaded_again() {
    let stub = Arc::new(Stub::with_layer(gzip));
    let address = serve(stub.clone()).await;
    let root = tempfile::tempdir().expect("directory");
    let images = store(root.path(), &address).await;
    let name = format!("{address}/app:v1");
    let none = PullSecrets::none();
    let progress = PullProgress::default();
    let first = images
        .pull_with_progress(&name, &none, progress.clone())
        .await
        .expect("pull");
    let size = stub.content[&stub.blob_path()].len() as u64;
    assert_eq!(progress.bytes(), (size, size));
    stub.request_log.lock().expect("lock").clear();
    assert_eq!(images.pull(&name, &none).await.expect("pull"), first);
    assert_eq!((stub.requests("HEAD "), stub.requests("GET ")), (1, 0));

    // Simulate moving the tag to a different manifest, by configuring a second mock registry with different content as
    // a mirror.
    let moved = serve(Arc::new(Stub::with_layer(|plain| plain.to_vec()))).await;
    let yaml = format!("mirrors: {{\"{address}\": {{endpoint: [\"http://{moved}\"]}}}}");
    let registries = Registries::parse(&yaml, Path::new("registries.yaml")).expect("yaml");
    let images = ImageStore::open(root.path(), registries)
        .await
        .expect("open");
    let second = images.pull(&name, &none).await.expect("pull");
    assert_ne!(second.digest_reference, first.digest_reference);
}

#[tokio::test(flavor = "multi_thread")]
async fn truncated_or_oversized_layers_are_rejected() {
    for (declared_size, message, expected_requests) in
        [(100_000, "ends after", 1), (1u64 << 60, "too large", 0)]
    {
        let mut stub = Stub::with_layer(gzip);
        let manifest = stub
            .content
            .get_mut("/v2/app/manifests/v1")
            .expect("manifest");
        let mut changed: serde_json::Value = serde_json::from_slice(manifest).expect("JSON");
        changed["layers"][0]["size"] = declared_size.into();
        *manifest = changed.to_string().into_bytes();
        let stub = Arc::new(stub);
        let address = serve(stub.clone()).await;
        let root = tempfile::tempdir().expect("directory");
        let images = store(root.path(), &address).await;
        let name = format!("{address}/app:v1");
        let error = images
            .pull(&name, &PullSecrets::none())
            .await
            .expect_err("the pull should fail");
        assert!(error.to_string().contains(message), "{error}");
        assert_eq!(stub.requests(&stub.blob_path()), expected_requests);
        assert_eq!(images.list().expect("list"), []);
    }
}

fn registries(yaml: &str) -> Registries {
    Registries::parse(yaml, Path::new("registries.yaml")).unwrap()
}

async fn pull(registries: Registries, address: &str) -> Result<(), ImageError> {
    let root = tempfile::tempdir().unwrap();
    let store = ImageStore::open(root.path(), registries).await?;
    store
        .pull(&format!("{address}/app:v1"), &PullSecrets::none())
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_resumes_as_long_as_it_makes_progress() {
    for (bytes, requests) in [(256, 8), (0, 3)] {
        let stub = Arc::new(Stub {
            cut_after: Some(bytes),
            ..Stub::with_layer(<[u8]>::to_vec)
        });
        let result = pull(registries(""), &serve(stub.clone()).await).await;
        assert_eq!(
            (result.is_ok(), stub.requests(&stub.blob_path())),
            (bytes > 0, requests),
            "{result:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redirect_target_gets_only_its_own_credential() {
    let target = serve(Arc::new(Stub {
        bearer: true,
        ..Stub::with_layer(gzip)
    }))
    .await;
    let front = serve(Arc::new(Stub {
        redirect: Some(target.clone()),
        ..Stub::default()
    }))
    .await;
    let with_login = |host: &str| {
        registries(&format!(
            "configs: {{'{host}': {{auth: {{username: user, password: s3cret}}}}}}"
        ))
    };
    pull(with_login(&target), &front).await.unwrap();
    assert!(matches!(
        pull(with_login(&front), &front).await,
        Err(ImageError::Denied { .. })
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_mirror_is_skipped_unless_fallback_is_disabled() {
    for path in Stub::with_layer(gzip).content.into_keys() {
        let mut broken = Stub::with_layer(gzip);
        let upstream = Arc::new(Stub::with_layer(gzip));
        broken.content.insert(path, b"<html>".to_vec());
        let mirror = serve(Arc::new(broken)).await;
        let address = serve(upstream.clone()).await;
        let mut registries = registries(&format!("mirrors: {{'*': {{endpoint: ['{mirror}']}}}}"));
        registries.disable_default_endpoint = true;
        assert!(pull(registries.clone(), &address).await.is_err());
        assert_eq!(upstream.requests(""), 0);
        registries.disable_default_endpoint = false;
        pull(registries, &address).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_credential_provider_is_called_once_per_cache_duration() {
    let address = serve(Arc::new(Stub {
        bearer: true,
        ..Stub::with_layer(gzip)
    }))
    .await;
    let directory = tempfile::tempdir().unwrap();
    let config = directory.path().join("config");
    let log = directory.path().join("log");
    let with_script = |script: &str| {
        let response = serde_json::json!({"cacheKeyType": "Registry", "auth": {&address: {"username": "user", "password": "s3cret"}}});
        let provider = serde_json::json!({
            "name": "sh", "args": ["-c", script, log], "env": [{"name": "RESPONSE", "value": response.to_string()}],
            "matchImages": [address.replacen(".0.", ".*.", 1)], "defaultCacheDuration": "1h0m0s",
            "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
        });
        std::fs::write(&config, format!("providers: [{provider}]")).unwrap();
        let mut registries = registries("");
        registries.providers =
            trireme_image::CredentialProviders::load(&config, Path::new("/bin")).unwrap();
        registries
    };

    let working = with_script(r#"cat >> "$0"; echo "$RESPONSE""#);
    pull(working.clone(), &address).await.unwrap();
    pull(working, &address).await.unwrap();
    assert_eq!(
        std::fs::read_to_string(&log)
            .unwrap()
            .matches(&address)
            .count(),
        1
    );

    let error = pull(with_script("exit 1"), &address).await.unwrap_err();
    assert!(
        error.to_string().contains("provider /bin/sh failed"),
        "{error}"
    );
}
