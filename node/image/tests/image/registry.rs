//! Pull and import tests against a real registry, Debian's docker-registry.

use std::collections::BTreeSet;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::process::Command;

use trireme_image::{Image, ImageError, ImageStore, PullSecrets, Registries, resolve_user};
use trireme_testing::require_root;

use crate::support::{Registry, make_layout, run};

async fn store(root: &Path, registries: &str) -> ImageStore {
    let registries = Registries::parse(registries, Path::new("registries.yaml")).expect("yaml");
    ImageStore::open(root, registries).await.expect("open")
}

fn plain_mirror(registry: &Registry) -> String {
    format!(
        "mirrors: {{\"{0}\": {{endpoint: [\"http://{0}\"]}}}}",
        registry.address
    )
}

fn check_content(image: &Image) {
    assert_eq!(image.layers.len(), 3);
    let base = &image.layers[0];
    assert_eq!(
        std::fs::read(base.join("etc/old")).expect("base layer"),
        b"old"
    );
    let hidden = std::fs::symlink_metadata(image.layers[1].join("etc/old")).expect("whiteout");
    assert!(hidden.file_type().is_char_device());
    assert_eq!(
        xattr::get(image.layers[2].join("etc/conf.d"), "trusted.overlay.opaque")
            .expect("attribute")
            .as_deref(),
        Some(&b"y"[..])
    );
    assert_eq!(image.config.entrypoint, ["/bin/busybox"]);
    assert_eq!(image.config.cmd, ["sh"]);
    assert!(image.config.env.contains(&"A=1".to_string()));
    assert_eq!(image.config.user, "web");
    assert_eq!(image.config.working_dir, "/srv");
    assert_eq!(image.config.exposed_ports, ["8080/tcp"]);
    assert_eq!(image.config.stop_signal, "SIGQUIT");
    assert_eq!(image.config.labels["who"], "test");
    let user = resolve_user(&image.layers, &image.config.user).expect("user");
    assert_eq!(
        (user.uid, user.gid, user.home.as_deref()),
        (33, 34, Some("/srv"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_http_by_registries_yaml() {
    if !require_root() {
        return;
    }
    let registry = Registry::plain();
    let work = tempfile::tempdir().expect("directory");
    let layout = make_layout(work.path());
    registry.push(&layout, "v1", "team/app:v1", &[]);
    registry.push(&layout, "v1", "team/app:latest", &[]);
    let root = work.path().join("store");
    let images = store(&root, &plain_mirror(&registry)).await;
    let none = PullSecrets::none();

    let name = format!("{}/team/app:v1", registry.address);
    assert_eq!(images.get(&name).expect("get"), None);
    let image = images.pull(&name, &none).await.expect("pull");
    check_content(&image);
    assert_eq!(image.references[0], name);
    let digest = image.digest_reference.clone();
    assert!(digest.starts_with(&format!("{}/team/app@sha256:", registry.address)));

    // Looking up or pulling the image by digest, by ID or by the default tag `latest` returns the same image without
    // another download.
    assert_eq!(
        images
            .get(&digest)
            .expect("get")
            .expect("image should exist")
            .id,
        image.id
    );
    assert_eq!(
        images
            .get(&image.id)
            .expect("get")
            .expect("image should exist")
            .id,
        image.id
    );
    let latest = images
        .pull(&format!("{}/team/app", registry.address), &none)
        .await
        .expect("pull latest");
    assert_eq!((&latest.id, &latest.layers), (&image.id, &image.layers));
    let pinned = images.pull(&digest, &none).await.expect("pull by digest");
    assert_eq!(pinned.id, image.id);

    // The image persists across a restart.
    drop(images);
    let images = store(&root, &plain_mirror(&registry)).await;
    check_content(&images.get(&name).expect("get").expect("image should exist"));
    assert_eq!(images.list().expect("list").len(), 1);

    // Pulling a tag that does not exist fails with an error that includes the registry's own message.
    let error = images
        .pull(&format!("{}/team/app:nosuch", registry.address), &none)
        .await
        .expect_err("the pull should fail");
    assert!(matches!(error, ImageError::NotFound { .. }), "{error}");
    assert!(
        error
            .to_string()
            .contains("404 Not Found: manifest unknown"),
        "{error}"
    );
    assert_eq!(error.reason(), "ErrImagePull");
    let wrong = format!("{}/team/app@sha256:{}", registry.address, "0".repeat(64));
    assert!(images.pull(&wrong, &none).await.is_err());

    // The image is garbage-collected only when it is unused.
    let used = BTreeSet::from([name.clone()]);
    assert_eq!(
        images
            .collect(&used, &BTreeSet::new())
            .await
            .expect("collect"),
        0
    );
    check_content(&images.get(&name).expect("get").expect("image should exist"));
    let used_layers: BTreeSet<_> = image.layers[..1].iter().cloned().collect();
    let freed = images
        .collect(&BTreeSet::new(), &used_layers)
        .await
        .expect("collect");
    assert!(freed < image.size_bytes && image.layers[0].exists() && !image.layers[1].exists());
    assert_eq!(images.get(&name).expect("get"), None);
    images
        .collect(&BTreeSet::new(), &BTreeSet::new())
        .await
        .expect("collect");
    assert!(!image.layers[0].exists());
    // Pulling the image again after it was garbage-collected restores all of its content.
    check_content(&images.pull(&name, &none).await.expect("pull again"));
    images.remove(&name).expect("remove");
    assert!(matches!(
        images.remove(&name),
        Err(ImageError::Absent { .. })
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_and_basic_authentication() {
    if !require_root() {
        return;
    }
    let registry = Registry::secured();
    let work = tempfile::tempdir().expect("directory");
    let layout = make_layout(work.path());
    registry.push(&layout, "v1", "private:v1", &["--dest-creds=user:s3cret"]);
    let name = format!("{}/private:v1", registry.address);
    let ca = registry.ca().display().to_string();
    let trusting = format!(
        "configs: {{\"{}\": {{tls: {{ca_file: \"{ca}\"}}}}}}",
        registry.address
    );

    let images = store(&work.path().join("one"), &trusting).await;
    let error = images
        .pull(&name, &PullSecrets::none())
        .await
        .expect_err("the pull should fail");
    assert!(matches!(error, ImageError::Denied { .. }), "{error}");
    assert!(
        error.to_string().contains("authentication required"),
        "{error}"
    );

    // The secrets below encode `user:wrong` and `user:s3cret`.
    let secret = |auth: &str| {
        let mut secrets = PullSecrets::none();
        let json = format!(
            r#"{{"auths":{{"{}":{{"auth":"{auth}"}}}}}}"#,
            registry.address
        );
        secrets
            .add_docker_config_json(json.as_bytes())
            .expect("secret");
        secrets
    };
    let error = images
        .pull(&name, &secret("dXNlcjp3cm9uZw=="))
        .await
        .expect_err("the pull should fail");
    assert!(matches!(error, ImageError::Denied { .. }), "{error}");
    let image = images
        .pull(&name, &secret("dXNlcjpzM2NyZXQ="))
        .await
        .expect("pull");
    check_content(&image);

    // Use credentials from `registries.yaml` and skip certificate verification.
    let insecure = format!(
        "configs: {{\"{}\": {{auth: {{username: user, password: s3cret}}, tls: {{insecure_skip_verify: true}}}}}}",
        registry.address
    );
    let images = store(&work.path().join("two"), &insecure).await;
    check_content(
        &images
            .pull(&name, &PullSecrets::none())
            .await
            .expect("pull"),
    );

    // An untrusted certificate is rejected with a descriptive error.
    let images = store(&work.path().join("three"), "").await;
    let error = images
        .pull(&name, &PullSecrets::none())
        .await
        .expect_err("the pull should fail");
    assert!(matches!(error, ImageError::Pull { .. }), "{error}");
    assert!(
        error.to_string().to_lowercase().contains("certificate"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn mirrors_fail_over_and_rewrite_names() {
    if !require_root() {
        return;
    }
    let registry = Registry::plain();
    let work = tempfile::tempdir().expect("directory");
    let layout = make_layout(work.path());
    registry.push(&layout, "v1", "mirrored/tool:latest", &[]);
    // The first configured mirror is unreachable, so the pull fails over to the second mirror.
    let yaml = format!(
        "mirrors:\n  docker.io:\n    endpoint: [\"http://127.0.0.1:1\", \"http://{}\"]\n    \
         rewrite: {{\"^library/(.*)\": \"mirrored/$1\"}}\n",
        registry.address
    );
    let images = store(&work.path().join("store"), &yaml).await;
    let image = images
        .pull("tool", &PullSecrets::none())
        .await
        .expect("pull");
    check_content(&image);
    assert_eq!(image.references[0], "docker.io/library/tool:latest");
}

#[tokio::test(flavor = "multi_thread")]
async fn archives_are_imported() {
    if !require_root() {
        return;
    }
    let work = tempfile::tempdir().expect("directory");
    let layout = make_layout(work.path());
    let images = store(&work.path().join("store"), "").await;
    let source = format!("oci:{}:v1", layout.display());
    let archive = |kind: &str, file: &str, name: &str| {
        let path = work.path().join(file);
        run(Command::new("skopeo")
            .args(["--insecure-policy", "copy", "--quiet", &source])
            .arg(format!("{kind}:{}{name}", path.display())));
        path
    };
    let docker = archive("docker-archive", "docker.tar", ":example.io/app:v2");
    let imported = images.import_archive(&docker, None).await.expect("import");
    assert_eq!(imported[0].references, ["example.io/app:v2"]);
    check_content(&imported[0]);

    let oci = archive("oci-archive", "oci.tar", ":v3");
    let error = images
        .import_archive(&oci, None)
        .await
        .expect_err("the import should fail");
    assert!(error.to_string().contains("specify a name"), "{error}");
    let imported = images
        .import_archive(&oci, Some("example.io/app:v3"))
        .await
        .expect("import");
    assert!(
        imported[0]
            .references
            .contains(&"example.io/app:v3".to_string())
    );
    check_content(&imported[0]);

    // Manually imported images are kept even if unused.
    images
        .collect(&BTreeSet::new(), &BTreeSet::new())
        .await
        .expect("collect");
    check_content(
        &images
            .get("example.io/app:v2")
            .expect("get")
            .expect("image should exist"),
    );

    std::fs::write(work.path().join("no.tar"), "no archive").expect("write");
    let error = images
        .import_archive(&work.path().join("no.tar"), None)
        .await
        .expect_err("the import should fail");
    assert!(error.to_string().contains("archive"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn builtin_images_need_no_registry() {
    if !require_root() {
        return;
    }
    let work = tempfile::tempdir().expect("directory");
    let images = store(work.path(), "").await;
    let mut layer = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o755);
    header.set_size(5);
    layer
        .append_data(&mut header, "hello", &b"hello"[..])
        .expect("append");

    let layer = layer.into_inner().expect("layer");
    let config = trireme_image::ImageConfig {
        entrypoint: vec!["/hello".to_string()],
        env: vec!["PORT=8080".to_string()],
        exposed_ports: vec!["8080/tcp".to_string()],
        ..Default::default()
    };
    let first = images
        .import_builtin("trireme.local/hello", &config, layer.clone())
        .await
        .expect("import");
    let again = images
        .import_builtin("trireme.local/hello", &config, layer)
        .await
        .expect("import again");
    assert_eq!(first, again);

    let image = images
        .get("trireme.local/hello:latest")
        .expect("get")
        .expect("image should exist");
    assert_eq!(image.config, config);
    assert_eq!(image.digest_reference, image.id);
    assert_eq!(
        std::fs::read(image.layers[0].join("hello")).expect("file"),
        b"hello"
    );

    // Importing a newer image under the same name moves the name to that image. The old image is garbage-collected once
    // no container uses its layer.
    let mut newer = tar::Builder::new(Vec::new());
    header.set_size(6);
    newer
        .append_data(&mut header, "hello", &b"hello2"[..])
        .expect("append");

    let newer = newer.into_inner().expect("layer");
    let newer = images
        .import_builtin("trireme.local/hello", &config, newer)
        .await
        .expect("import newer");
    assert_ne!(newer.id, image.id);

    let used = std::collections::BTreeSet::from([image.layers[0].clone()]);
    images
        .collect(&Default::default(), &used)
        .await
        .expect("collect");
    assert!(
        image.layers[0].exists(),
        "a layer in use by a container must be kept"
    );
    images
        .collect(&Default::default(), &Default::default())
        .await
        .expect("collect");
    assert!(!image.layers[0].exists());
    assert!(newer.layers[0].exists());
}
