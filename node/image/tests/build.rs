//! Images from Dockerfiles, as far as no program runs; and where they go from here: archives, a real registry, the
//! stores of nodes.

mod support;

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use futures_util::future::BoxFuture;
use support::{Registry, run};
use trireme_image::{
    BuildOptions, Image, ImageStore, Progress, PullSecrets, Ran, Registries, RunError, RunOrder,
    Workshop,
};

/// Runs nothing: what a program would change is written by the test.
#[derive(Default)]
struct Bench {
    heard: Mutex<Vec<String>>,
    changes: Option<PathBuf>,
}

impl Workshop for Bench {
    fn run(&self, order: RunOrder) -> BoxFuture<'_, Result<Ran, RunError>> {
        Box::pin(async move {
            let Some(changes) = self.changes.clone() else {
                return Err(RunError("nothing runs here".to_owned()));
            };
            let env: Vec<String> = order
                .env
                .iter()
                .map(|(name, value)| format!("{name}={value}"))
                .collect();
            let text = format!("{:?} {} {}", order.args, env.join(" "), order.cwd.display());
            self.heard.lock().expect("heard").push(text);
            Ok(Ran {
                exit_code: 0,
                changes,
                mounted: vec!["proc".into()],
            })
        })
    }

    fn hear(&self, progress: Progress<'_>) {
        let text = match progress {
            Progress::Ends { found: true } => "as before".to_owned(),
            Progress::Warns(text) => text.to_owned(),
            _ => return,
        };
        self.heard.lock().expect("heard").push(text);
    }
}

impl Bench {
    fn heard(&self) -> Vec<String> {
        std::mem::take(&mut *self.heard.lock().expect("heard"))
    }
}

struct Stand {
    scratch: tempfile::TempDir,
    store: ImageStore,
}

impl Stand {
    async fn new(registries: &str) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            trireme_skip::skip("unpacking image layers requires root");
            return None;
        }
        let scratch = tempfile::tempdir().expect("directory");
        let store = open(&scratch.path().join("store"), registries).await;
        Some(Stand { scratch, store })
    }

    fn write(&self, path: &str, text: impl AsRef<[u8]>) {
        let path = self.scratch.path().join("context").join(path);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("directory");
        std::fs::write(path, text).expect("file");
    }

    fn options(&self, tag: &str) -> BuildOptions {
        BuildOptions {
            context: self.scratch.path().join("context"),
            tags: vec![tag.to_owned()],
            ..BuildOptions::default()
        }
    }

    async fn build(&self, tag: &str, bench: &Bench) -> Result<Image, String> {
        let built = self.store.build(&self.options(tag), bench).await;
        built.map_err(|error| error.to_string())
    }
}

async fn open(root: &Path, registries: &str) -> ImageStore {
    let registries = Registries::parse(registries, Path::new("registries.yaml")).expect("yaml");
    ImageStore::open_whole(root, registries)
        .await
        .expect("open")
}

/// The file as the topmost layer has it.
fn find(image: &Image, path: &str) -> PathBuf {
    let places = image.layers.iter().rev().map(|layer| layer.join(path));
    places
        .into_iter()
        .find(|place| place.symlink_metadata().is_ok())
        .unwrap_or_else(|| panic!("no {path}"))
}

const DOCKERFILE: &str = "ARG GREETING=hi
FROM scratch AS tools
COPY --chmod=755 hello.sh /bin/
FROM scratch
ARG GREETING
ENV TEXT=\"$GREETING there\"
WORKDIR /app
COPY --from=tools /bin/ .
COPY --chown=7:8 <<END notes/$GREETING
$TEXT
END
ADD more.tar /more/
CMD [\"./hello.sh\"]
";

#[tokio::test(flavor = "multi_thread")]
async fn files_become_layers_and_are_found_again() {
    let Some(stand) = Stand::new("").await else {
        return;
    };
    stand.write("hello.sh", "echo hello");
    stand.write("Dockerfile", DOCKERFILE);
    stand.write("inner/file", "packed");
    let context = stand.scratch.path().join("context");
    run(Command::new("tar")
        .args(["-C"])
        .arg(context.join("inner"))
        .arg("-cf")
        .arg(context.join("more.tar"))
        .arg("file"));
    let bench = Bench::default();
    let image = stand.build("app:1", &bench).await.expect("built");
    assert_eq!(bench.heard(), [""; 0]);
    assert_eq!(image.references, ["docker.io/library/app:1"]);
    assert_eq!(image.config.cmd, ["./hello.sh"]);
    assert_eq!(image.config.env, ["TEXT=hi there"]);
    assert_eq!(image.config.working_dir, "/app");
    assert_eq!(image.layers.len(), 4);
    let program = find(&image, "app/hello.sh").metadata().expect("there");
    assert_eq!(program.permissions().mode() & 0o7777, 0o755);
    let note = find(&image, "app/notes/hi");
    assert_eq!(std::fs::read(&note).expect("read"), b"hi there\n");
    let note = note.metadata().expect("there");
    assert_eq!((note.uid(), note.gid()), (7, 8));
    assert_eq!(
        std::fs::read(find(&image, "more/file")).expect("read"),
        b"packed"
    );

    // The same again, and in another store: times of directories do not count.
    let again = stand.build("app:2", &bench).await.expect("built");
    assert_eq!(again.id, image.id);
    assert_eq!(bench.heard().len(), 5, "what made layers");
    let other = open(&stand.scratch.path().join("other"), "").await;
    let options = stand.options("app");
    let other = other.build(&options, &bench).await.expect("built");
    assert_eq!(other.id, image.id);

    // Only what follows a change is done again.
    bench.heard();
    stand.write("Dockerfile", DOCKERFILE.replace("7:8", "7:9"));
    let changed = stand.build("app:1", &bench).await.expect("built");
    assert_ne!(changed.id, image.id);
    assert_eq!(bench.heard().len(), 3);
    assert_eq!(changed.layers[..2], image.layers[..2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_programs_changes_are_a_layer() {
    let Some(stand) = Stand::new("").await else {
        return;
    };
    stand.write("a", "a");
    stand.write(
        "Dockerfile",
        "FROM scratch\nCOPY a b/\nARG X=1\nENV Y=$X\nRUN touch it\nSHELL [\"/s\"]\nRUN [\"again\"]",
    );
    let refused = stand
        .build("x", &Bench::default())
        .await
        .expect_err("built");
    assert_eq!(refused, "Dockerfile:5: RUN touch it: nothing runs here");
    let changes = stand.scratch.path().join("changes");
    std::fs::create_dir_all(changes.join("proc")).expect("directory");
    std::fs::write(changes.join("it"), "").expect("file");
    let bench = Bench {
        changes: Some(changes),
        ..Bench::default()
    };
    let image = stand.build("x", &bench).await.expect("built");
    assert_eq!(
        bench.heard(),
        [
            "as before",
            "[\"/bin/sh\", \"-c\", \"touch it\"] X=1 Y=1 /",
            "[\"again\"] X=1 Y=1 /"
        ]
    );
    // Both programs made the same layer, which an overlay takes once.
    assert_eq!(image.layers.len(), 2);
    assert!(find(&image, "it").is_file());
    assert!(!image.layers[1].join("proc").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_name_the_line() {
    let Some(stand) = Stand::new("").await else {
        return;
    };
    stand.write("there", "x");
    let bench = Bench::default();
    let refused = stand.build("x", &bench).await.expect_err("built");
    assert!(refused.contains("there is no Dockerfile"), "{refused}");
    stand.write("Dockerfile.txt", "FROM scratch");
    let refused = stand.build("x", &bench).await.expect_err("built");
    assert!(refused.contains("rename Dockerfile.txt"), "{refused}");
    for (text, words) in [
        (
            "FROM scratch\nCOPY hello.sh /app",
            "Dockerfile:2: COPY hello.sh /app: there is no hello.sh",
        ),
        ("FROM scratch\nCOPY ../x /", "leads out of the folder"),
        (
            "FROM scratch\nRUN x",
            "Dockerfile:2: RUN x: there is nothing to run",
        ),
        (
            "FROM scratch\nUSER nobody\nWORKDIR /a",
            "unable to find user nobody",
        ),
        (
            "FROM 127.0.0.1:1/none:1",
            "Dockerfile:1: FROM 127.0.0.1:1/none:1: failed to pull",
        ),
        (
            "FORM scratch",
            "Dockerfile:1: there is no instruction \"FORM\"",
        ),
        (
            "FROM scratch\nADD there /x/\nADD nosuch.tar /",
            "there is no nosuch.tar",
        ),
    ] {
        stand.write("Dockerfile", text);
        let refused = stand.build("x", &bench).await.expect_err(text);
        assert!(refused.contains(words), "{refused}");
    }
    let mut options = stand.options("x");
    stand.write(
        "Dockerfile",
        "FROM scratch AS one\nCOPY there /\nFROM one AS two\n",
    );
    options.target = Some("three".to_owned());
    let refused = stand
        .store
        .build(&options, &bench)
        .await
        .expect_err("built")
        .to_string();
    assert!(refused.contains("names one, two"), "{refused}");
    options.target = Some("ONE".to_owned());
    options
        .arguments
        .insert("NOSUCH".to_owned(), "x".to_owned());
    stand.store.build(&options, &bench).await.expect("built");
    assert_eq!(
        bench.heard().last().expect("a warning"),
        "--build-arg NOSUCH: no ARG of Dockerfile has this name"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn images_go_on_from_here() {
    let registry = Registry::plain();
    let yaml = format!(
        "mirrors: {{\"{0}\": {{endpoint: [\"http://{0}\"]}}}}",
        registry.address
    );
    let Some(stand) = Stand::new(&yaml).await else {
        return;
    };
    stand.write("file", "content");
    stand.write("Dockerfile", "FROM scratch\nCOPY file /\nLABEL a=b");
    let name = format!("{}/team/app:1", registry.address);
    let built = stand.build(&name, &Bench::default()).await.expect("built");
    let none = PullSecrets::none();
    let digest = stand.store.push(&name, &none).await.expect("pushed");
    assert_eq!(
        stand.store.push(&name, &none).await.expect("pushed"),
        digest,
        "again"
    );

    // A store that has never seen it, and a tool of others.
    let other = open(&stand.scratch.path().join("other"), &yaml).await;
    let pulled = other.pull(&name, &none).await.expect("pulled");
    assert_eq!(pulled.id, built.id);
    assert!(pulled.digest_reference.ends_with(&digest));
    let reference = format!("docker://{name}");
    run(Command::new("skopeo").args(["inspect", "--tls-verify=false", &reference]));

    // Built on: the base's layers are pushed as they came.
    stand.write("Dockerfile", format!("FROM {name}\nCOPY file /second"));
    let next = format!("{}/team/app:2", registry.address);
    let options = stand.options(&next);
    let second = other
        .build(&options, &Bench::default())
        .await
        .expect("built");
    assert_eq!(second.layers.len(), 2);
    other.push(&next, &none).await.expect("pushed");

    // By an archive, which others read, too.
    let archive = stand.scratch.path().join("archive.tar");
    let file = std::fs::File::create(&archive).expect("file");
    other
        .export(&[name.clone(), next.clone()], file)
        .expect("exported");
    let third = open(&stand.scratch.path().join("third"), &yaml).await;
    let imported = third
        .import_archive(&archive, None)
        .await
        .expect("imported");
    let ids: Vec<&String> = imported.iter().map(|image| &image.id).collect();
    assert_eq!(ids, [&built.id, &second.id]);
    third.push(&next, &none).await.expect("pushed");
    for form in ["docker-archive", "oci-archive"] {
        let from = match form {
            "docker-archive" => format!("{form}:{}:{name}", archive.display()),
            _ => format!("{form}:{}:1", archive.display()),
        };
        let to = format!("dir:{}", stand.scratch.path().join(form).display());
        run(Command::new("skopeo").args(["--insecure-policy", "copy", "--quiet", &from, &to]));
    }

    // A node shares the files, and keeps them when the image is gone here.
    let node = open_node(&stand.scratch.path().join("node")).await;
    let second_process = open_node(&stand.scratch.path().join("node")).await;
    assert!(second_process.list().expect("list").is_empty());
    let shared = node.share(&other, &next).await.expect("shared");
    assert_eq!(shared.references, std::slice::from_ref(&next));
    let inode = |image: &Image| find(image, "second").metadata().expect("there").ino();
    assert_eq!(inode(&shared), inode(&second));
    let seen = second_process.get(&next).expect("get").expect("there");
    assert_eq!(seen.id, second.id, "another process sees it");
    for name in [&name, &next] {
        other.remove(name).expect("removed");
    }
    let freed = other.prune(&Default::default(), &Default::default()).await;
    assert!(freed.expect("pruned") > 0);
    assert!(other.list().expect("list").is_empty());
    assert_eq!(
        std::fs::read(find(&shared, "second")).expect("read"),
        b"content"
    );
}

async fn open_node(root: &Path) -> ImageStore {
    let store = ImageStore::open(root, Registries::default()).await;
    store.expect("open")
}
