//! Directories that a layer uses without listing them, such as `tmp` in a layer that contains only `tmp/file`.
//!
//! Such a directory must keep the owner and mode that it has in the layers below, but OverlayFS shows those of the topmost
//! layer. An unpacked layer is shared by images with different bases, so an affected image gets an extra layer of empty
//! directories. It is stored, and deleted, with the image's top layer.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::layer::copy_directory_attributes;
use crate::root::{FileInfo, Root, is_opaque};

/// The file, next to a layer's content, that lists its implicit directories, separated by NUL bytes.
const LIST: &str = "implicit";

pub(crate) fn record(content: &Path, directories: &BTreeSet<PathBuf>) -> io::Result<()> {
    if directories.is_empty() {
        return Ok(());
    }
    let paths: Vec<_> = directories
        .iter()
        .map(|path| path.as_os_str().as_bytes())
        .collect();
    fs::write(content.with_file_name(LIST), paths.join(&0))
}

/// Returns the layer to put on top of `layers`, if they need one. It is created on first use, at `staging`.
pub(crate) fn correction(layers: &[PathBuf], staging: &Path) -> io::Result<Option<PathBuf>> {
    let has_implicit = layers
        .iter()
        .skip(1)
        .any(|layer| layer.with_file_name(LIST).exists());
    let Some(top) = layers.last().filter(|_| has_implicit) else {
        return Ok(None);
    };
    let names: Vec<_> = layers
        .iter()
        .filter_map(|layer| Some(layer.parent()?.file_name()?.as_bytes()))
        .collect();
    let directory =
        top.with_file_name(crate::digest::of(&names.concat()).replace("sha256:", "parents-"));
    if !directory.exists() {
        fs::create_dir(staging)?;
        let created =
            create(layers, &staging.join("content")).and_then(|()| fs::rename(staging, &directory));
        let _ = fs::remove_dir_all(staging);
        // Another process may have been faster.
        if !directory.exists() {
            created?;
        }
    }
    Ok(Some(directory.join("content")).filter(|content| content.exists()))
}

/// Creates `target`, unless all directories already have the right attributes.
fn create(layers: &[PathBuf], target: &Path) -> io::Result<()> {
    let mut candidates = BTreeSet::new();
    let mut implicit = BTreeSet::new();
    for layer in layers
        .iter()
        .filter(|layer| layer.with_file_name(LIST).exists())
    {
        for path in fs::read(layer.with_file_name(LIST))?
            .split(|byte| *byte == 0)
            .map(OsStr::from_bytes)
        {
            candidates.insert(PathBuf::from(path));
            implicit.insert(layer.join(path));
        }
    }

    let attributes = |info: &FileInfo| {
        (
            info.metadata.mode(),
            info.metadata.uid(),
            info.metadata.gid(),
            xattr::list(&info.host_path).map_or(0, Iterator::count),
        )
    };
    let mut needed = BTreeSet::new();
    for path in &candidates {
        if let [visible, .., listed] = &versions(layers, path, &implicit)?[..]
            && attributes(visible) != attributes(listed)
        {
            fs::create_dir_all(target.join(path))?;
            needed.extend(path.ancestors());
        }
    }

    for path in &needed {
        if let Some(source) = versions(layers, path, &implicit)?.last() {
            copy_directory_attributes(&source.host_path, &target.join(path))?;
            if is_opaque(&source.host_path)? {
                xattr::remove(target.join(path), "trusted.overlay.opaque")?;
            }
        }
    }

    if !needed.is_empty() {
        rustix::fs::syncfs(fs::File::open(target)?)?;
    }
    Ok(())
}

/// Returns a directory in each layer that has it, from the top down to the first layer that lists it.
fn versions(
    mut layers: &[PathBuf],
    path: &Path,
    implicit: &BTreeSet<PathBuf>,
) -> io::Result<Vec<FileInfo>> {
    let mut found = Vec::new();
    while let Some(directory) = Root::image(layers.to_vec())
        .lookup(path)?
        .filter(|info| info.metadata.is_dir())
    {
        let index = layers
            .iter()
            .position(|layer| directory.host_path.starts_with(layer));
        layers = &layers[..index
            .filter(|_| implicit.contains(&directory.host_path))
            .unwrap_or(0)];
        found.push(directory);
    }
    Ok(found)
}
