//! Locates the files of earlier Trireme releases for upgrade and compatibility tests. These files are the released
//! binaries and archived data stores that those binaries wrote.
//!
//! Only one small store is checked in as test data. The other files are read from `shared/releases` next to the
//! checkout, or from the directory that `TRIREME_RELEASES` names. If a file is missing, the test reports which check it
//! skips, and runs its remaining checks.

use std::fs::File;
use std::io::BufReader;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// The commit of the first release.
pub const FIRST: &str = "12b4c14";
/// The commit of the second release, which supports cluster version 2 and has no etcd API.
pub const SECOND: &str = "5c8f601f";
/// The commit of the latest release.
pub const LATEST: &str = "ff9cbddf";

/// The kind, namespace, name and UID of an API object that an earlier release stored.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredObject {
    pub kind: String,
    /// The object's namespace. It is empty for a cluster-scoped object.
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

/// Returns the path of the file `name` that belongs to the release built from `commit`. If the file is missing, reports
/// that the check `check_name` is skipped and returns `None`.
pub fn find(commit: &str, name: &str, check_name: &str) -> Option<PathBuf> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let checked_in = tests.join("../data/releases");
    let shared = std::env::var_os("TRIREME_RELEASES")
        .map_or_else(|| tests.join("../../../shared/releases"), PathBuf::from);
    let candidates = [checked_in, shared].map(|folder| folder.join(commit).join(name));
    let found = candidates.iter().find(|path| path.exists()).cloned();
    if found.is_none() {
        trireme_skip::skip(format!(
            "{check_name}: {} is missing; set TRIREME_RELEASES to a directory that contains {commit}/",
            candidates[1].display()
        ));
    }
    found
}

/// Unpacks a release's binaries below `scratch` and returns the path of `trireme`, or `None` if they are unavailable.
pub fn program(commit: &str, scratch: &Path, check_name: &str) -> Result<Option<PathBuf>> {
    let binaries: &[&str] = match commit {
        FIRST => &["trireme"],
        _ => &["trireme", "trireme-shim", "trireme-proxy"],
    };
    let directory = scratch.join(format!("release-{commit}"));
    std::fs::create_dir_all(&directory)?;
    for name in binaries {
        let Some(packed) = find(commit, &format!("{name}.zst"), check_name) else {
            return Ok(None);
        };
        let binary = directory.join(name);
        let unpack = || -> std::io::Result<()> {
            zstd::stream::copy_decode(File::open(&packed)?, File::create(&binary)?)?;
            std::fs::set_permissions(&binary, std::fs::Permissions::from_mode(0o755))
        };
        unpack().with_context(|| format!("failed to unpack {}", packed.display()))?;
    }
    Ok(Some(directory.join("trireme")))
}

/// Unpacks the archived data of a three-server cluster that the release at `commit` created. The data goes into `data`,
/// for use with `trireme up --data`. Returns the API objects that the archive contains, or `None` if it is unavailable.
pub fn store(commit: &str, data: &Path, check_name: &str) -> Result<Option<Vec<StoredObject>>> {
    let packed = find(commit, "store.tar.zst", check_name);
    let (Some(packed), Some(objects)) = (packed, objects(commit, check_name)?) else {
        return Ok(None);
    };
    let staging = data.with_extension("unpacked");
    let unpack = || -> Result<()> {
        let stream = zstd::Decoder::new(BufReader::new(File::open(&packed)?))?;
        tar::Archive::new(stream).unpack(&staging)?;
        let home = format!("trireme-{commit}");
        std::fs::rename(staging.join(&home).join("up"), data)?;
        std::fs::remove_dir_all(&staging)?;
        // The archived `up.json` contains absolute paths from when the archive was made. Rewrite them to the new data
        // directory, so that several copies of the cluster can run at once.
        let record = data.join("up.json");
        let old_home = format!("/var/tmp/{home}/up");
        let text = std::fs::read_to_string(&record)?;
        ensure!(
            text.contains(&old_home),
            "up.json does not contain {old_home}"
        );
        let text = text.replace(&old_home, data.to_str().context("path is not valid UTF-8")?);
        Ok(std::fs::write(&record, text)?)
    };
    unpack().with_context(|| format!("failed to unpack {}", packed.display()))?;
    Ok(Some(objects))
}

/// Returns the list of API objects that the archived store and the archived backup of the release at `commit` contain.
/// Returns `None` if the list is unavailable.
pub fn objects(commit: &str, check_name: &str) -> Result<Option<Vec<StoredObject>>> {
    let Some(objects) = find(commit, "store.objects", check_name) else {
        return Ok(None);
    };
    let lines = std::fs::read_to_string(&objects)?;
    let stored: Result<Vec<StoredObject>> = lines.lines().map(parse_line).collect();
    Ok(Some(stored.with_context(|| objects.display().to_string())?))
}

fn parse_line(line: &str) -> Result<StoredObject> {
    let fields: [Option<String>; 4] = serde_json::from_str(line)?;
    let [kind, namespace, name, uid] = fields.map(Option::unwrap_or_default);
    Ok(StoredObject {
        kind,
        namespace,
        name,
        uid,
    })
}

impl StoredObject {
    /// Extracts the kind, namespace, name and UID from an API object.
    pub fn of(object: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let metadata = &object["metadata"];
        Self {
            kind: text(&object["kind"]),
            namespace: text(&metadata["namespace"]),
            name: text(&metadata["name"]),
            uid: text(&metadata["uid"]),
        }
    }
}
