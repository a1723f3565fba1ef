//! Checks and creates the paths of `hostPath` volumes.

use super::{blocking, usage};
use crate::error::FileError;
use crate::host::checkpoint::PodDirectory;
use crate::host::kubelet_dir;
use k8s_openapi::api::core::v1::{Container, HostPathVolumeSource, Pod};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;

/// A failed check of a `hostPath` volume's `type`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HostPathError {
    #[error("{path} is not {expected}")]
    WrongType {
        path: String,
        expected: &'static str,
    },
    #[error("{0:?} is an invalid volume type")]
    UnknownType(String),
    #[error(transparent)]
    Create(FileError),
}

/// Returns a copy of a hostPath source in which `/var/lib/kubelet` and `/var/log` are mapped to this node's directories.
pub(super) fn translate_host_path(
    directory: &PodDirectory,
    source: &HostPathVolumeSource,
) -> HostPathVolumeSource {
    let path = kubelet_dir::host_path(directory.data(), &source.path);
    HostPathVolumeSource {
        path: path.display().to_string(),
        type_: source.type_.clone(),
    }
}

/// Creates the paths of a container that have been deleted since its pod's volumes were set up, if their types allow that.
pub(crate) async fn recreate_missing(
    directory: &PodDirectory,
    pod: &Pod,
    container: &Container,
) -> io::Result<()> {
    let sources = usage::used_by(pod, container).filter_map(|volume| volume.host_path.as_ref());
    let sources: Vec<_> = sources
        .map(|source| translate_host_path(directory, source))
        .collect();
    if sources.is_empty() {
        return Ok(());
    }

    blocking(move || {
        sources
            .iter()
            .filter(|source| !Path::new(&source.path).exists())
            .try_for_each(check_host_path)
            .map_err(|error| io::Error::other(format!("hostPath type check failed: {error}")))
    })
    .await
}

/// Checks a hostPath's `type`, and creates the path if the type requests that.
pub(super) fn check_host_path(source: &HostPathVolumeSource) -> Result<(), HostPathError> {
    let path = Path::new(&source.path);
    let kind = source.type_.as_deref().unwrap_or_default();
    let found = std::fs::metadata(path);
    let missing = matches!(&found, Err(error) if error.kind() == io::ErrorKind::NotFound);
    let mismatch = |expected| {
        Err(HostPathError::WrongType {
            path: source.path.clone(),
            expected,
        })
    };
    let is = |test: &dyn Fn(std::fs::FileType) -> bool| {
        found
            .as_ref()
            .is_ok_and(|metadata| test(metadata.file_type()))
    };
    let create_failed = |cause| HostPathError::Create(FileError::new(path, cause));
    match kind {
        "" => {
            // An empty hostPath `type` accepts any kind of file. If the path is missing, create it as a directory.
            if missing {
                std::fs::create_dir_all(path).map_err(create_failed)?;
            }
            Ok(())
        }
        "DirectoryOrCreate" => {
            if missing {
                std::fs::create_dir_all(path).map_err(create_failed)?;
                std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))
                    .map_err(create_failed)?;
                return Ok(());
            }
            if is(&|t| t.is_dir()) {
                Ok(())
            } else {
                mismatch("a directory")
            }
        }
        "FileOrCreate" => {
            if missing {
                std::fs::File::create(path).map_err(create_failed)?;
                std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o644))
                    .map_err(create_failed)?;
                return Ok(());
            }
            if is(&|t| t.is_file()) {
                Ok(())
            } else {
                mismatch("a file")
            }
        }
        "Directory" if is(&|t| t.is_dir()) => Ok(()),
        "Directory" => mismatch("a directory"),
        "File" if is(&|t| t.is_file()) => Ok(()),
        "File" => mismatch("a file"),
        "Socket" if is(&|t| t.is_socket()) => Ok(()),
        "Socket" => mismatch("a socket"),
        "CharDevice" if is(&|t| t.is_char_device()) => Ok(()),
        "CharDevice" => mismatch("a character device"),
        "BlockDevice" if is(&|t| t.is_block_device()) => Ok(()),
        "BlockDevice" => mismatch("a block device"),
        other => Err(HostPathError::UnknownType(other.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    fn check(path: &Path, kind: &str) -> Result<(), HostPathError> {
        check_host_path(&HostPathVolumeSource {
            path: path.display().to_string(),
            type_: Some(kind.to_owned()),
        })
    }

    #[test]
    fn checks_host_path_types() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let file = root.join("file");
        std::fs::write(&file, "").unwrap();
        let socket = root.join("socket");
        let _listener = UnixListener::bind(&socket).unwrap();
        check(root, "Directory").unwrap();
        check(&file, "File").unwrap();
        check(&socket, "Socket").unwrap();
        check(Path::new("/dev/null"), "CharDevice").unwrap();
        let error = check(&file, "Directory").unwrap_err().to_string();
        assert_eq!(error, format!("{} is not a directory", file.display()));
        assert!(check(&root.join("none"), "File").is_err());
        check(&root.join("made"), "DirectoryOrCreate").unwrap();
        assert!(root.join("made").is_dir());
        check(&root.join("made-file"), "FileOrCreate").unwrap();
        assert!(root.join("made-file").is_file());
        assert!(check(root, "Nonsense").is_err());
    }
}
