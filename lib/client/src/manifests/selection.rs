//! Selects the files in the directories that `-f` names, and reports where the selection differs from kubectl's.

use std::ffi::OsStr;
use std::fs::DirEntry;
use std::io;
use std::path::{Path, PathBuf};

use trireme_model::{manifest, meta};

use super::{MAX_FILE_BYTES, ReadError, name, read};

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const KUSTOMIZATION_FILES: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];
const KUSTOMIZE_GROUP: &str = "kustomize.config.k8s.io/";

/// Which files of a directory are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traversal {
    /// As `kubectl apply -f DIRECTORY`.
    TopLevel,
    /// As `kubectl apply -R -f DIRECTORY`.
    Recursive,
    /// As release 0.2.0: with subdirectories, without hidden entries, and with extensions in any case.
    Compatible,
}

impl Traversal {
    /// Returns the traversal for the value of `--recursive`, if that flag is given.
    pub fn from_flag(recursive: Option<bool>) -> Traversal {
        match recursive {
            Some(true) => Traversal::Recursive,
            Some(false) => Traversal::TopLevel,
            None => Traversal::Compatible,
        }
    }
}

/// A difference from what a user of kubectl expects.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Warning {
    #[error(
        "reading the subdirectories of {0}, which kubectl does only with -R; pass -R or --recursive=false"
    )]
    ReadSubdirectories(PathBuf),
    #[error(
        "skipping the hidden file {0}, which kubectl reads; to read it, pass -R or --recursive=false"
    )]
    SkippedHiddenFile(PathBuf),
    #[error("reading {0}, which kubectl skips because its extension is not in lower case")]
    ReadUpperCase(PathBuf),
    #[error("skipping {0}, as kubectl does, because its extension is not in lower case")]
    SkippedUpperCase(PathBuf),
    #[error(
        "{} is a kustomization, which -f does not build; pipe the output of `kubectl kustomize {}` to this command, \
         with - as the file name",
        .0.display(),
        directory_of(.0).display()
    )]
    Kustomization(PathBuf),
}

/// The files to read, in kubectl's order.
#[derive(Debug, Default)]
pub struct Selection {
    pub files: Vec<PathBuf>,
    pub warnings: Vec<Warning>,
}

impl Selection {
    /// Selects each of `paths` that is not a directory, and the YAML and JSON files in the others.
    pub fn new(paths: &[PathBuf], traversal: Traversal) -> Result<Selection, ReadError> {
        let mut selection = Selection::default();
        for path in paths {
            if !path.is_dir() {
                selection.check_kustomization(path);
                selection.files.push(path.clone());
                continue;
            }

            let first = selection.files.len();
            selection
                .add_directory(path, traversal)
                .map_err(|error| ReadError::Io(name(path), error))?;
            let is_nested = |file: &PathBuf| file.parent() != Some(path);
            if traversal == Traversal::Compatible && selection.files[first..].iter().any(is_nested)
            {
                selection
                    .warnings
                    .push(Warning::ReadSubdirectories(path.clone()));
            }
        }
        Ok(selection)
    }

    /// Returns the warning about the first kustomization file that would be read as a manifest.
    pub fn selected_kustomization(&self) -> Option<&Warning> {
        self.warnings.iter().find(
            |warning| matches!(warning, Warning::Kustomization(file) if self.files.contains(file)),
        )
    }

    /// Returns the name and the content of each file.
    pub fn read(self) -> impl Iterator<Item = Result<(String, Vec<u8>), ReadError>> {
        self.files
            .into_iter()
            .map(|file| Ok((name(&file), read(&file, MAX_FILE_BYTES)?)))
    }

    /// Adds the manifests in a directory. Links to directories are not followed.
    fn add_directory(&mut self, directory: &Path, traversal: Traversal) -> io::Result<()> {
        let mut entries = std::fs::read_dir(directory)?.collect::<Result<Vec<_>, _>>()?;
        entries.sort_by_key(DirEntry::file_name);

        for entry in entries {
            let path = entry.path();
            let descends = match traversal {
                Traversal::TopLevel => false,
                Traversal::Recursive => true,
                Traversal::Compatible => !is_hidden(&path),
            };
            if !entry.file_type()?.is_dir() {
                self.check_kustomization(&path);
                self.add_file(path, traversal);
            } else if descends {
                self.add_directory(&path, traversal)?;
            }
        }
        Ok(())
    }

    fn add_file(&mut self, file: PathBuf, traversal: Traversal) {
        let extension = file.extension().and_then(OsStr::to_str).unwrap_or_default();
        if !EXTENSIONS.contains(&extension.to_ascii_lowercase().as_str()) {
            return;
        }

        let is_lower_case = EXTENSIONS.contains(&extension);
        match traversal {
            Traversal::Compatible if is_hidden(&file) => {
                self.warnings.push(Warning::SkippedHiddenFile(file))
            }
            _ if is_lower_case => self.files.push(file),
            Traversal::Compatible => {
                self.warnings.push(Warning::ReadUpperCase(file.clone()));
                self.files.push(file);
            }
            Traversal::TopLevel | Traversal::Recursive => {
                self.warnings.push(Warning::SkippedUpperCase(file))
            }
        }
    }

    fn check_kustomization(&mut self, file: &Path) {
        if is_kustomization(file) {
            self.warnings.push(Warning::Kustomization(file.to_owned()));
        }
    }
}

fn is_hidden(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

fn directory_of(file: &Path) -> &Path {
    match file.parent() {
        Some(directory) if !directory.is_empty() => directory,
        _ => Path::new("."),
    }
}

/// Checks the content as well as the name, because Flux has an API object of the kind Kustomization.
fn is_kustomization(file: &Path) -> bool {
    if !KUSTOMIZATION_FILES.iter().any(|name| file.ends_with(name)) {
        return false;
    }

    // An unreadable or invalid file is reported when it is read as a manifest.
    let bytes = read(file, MAX_FILE_BYTES).unwrap_or_default();
    let Some((_, Ok(document))) = manifest::parse_file(&bytes).into_iter().next() else {
        return false;
    };
    let api_version = meta::api_version(&document.value);
    api_version.is_empty() || api_version.starts_with(KUSTOMIZE_GROUP)
}
