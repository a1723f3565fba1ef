//! Execution of `COPY` and `ADD`: fetches the sources of an instruction, and collects the files of its layer.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::sync::Arc;

use super::Builder;
use super::copying::{Copier, Owner};
use super::error::StepError;
use super::pack::Files;
use super::remote::{self, Remote};
use super::scratch::{CONTENT, Scratch};
use super::sources::{MatchedSource, SourceTree, clean};
use crate::dockerfile::CopyArgs;
use crate::dockerfile::mode::Mode;
use crate::dockerfile::pattern::IgnoreRules;
use crate::root::Root;
use crate::store::Inner;

/// A self-contained `COPY` or `ADD` operation that can run on a blocking thread. All variables are expanded.
pub(super) struct CopyJob {
    pub store: Arc<Inner>,
    pub base_rootfs: Root,
    pub owner: Option<Owner>,
    pub mode: Option<Mode>,
    pub exclude: IgnoreRules,
    pub parents: bool,
    pub inputs: Vec<Input>,
    /// The name and content of each heredoc.
    pub texts: Vec<(String, String)>,
    pub target: String,
    pub working_dir: String,
}

/// A source argument whose files are on this machine.
pub(super) struct Input {
    tree: SourceTree,
    pattern: String,
    unpacks: bool,
    /// The file name in the URL of a download.
    name: Option<String>,
    scratch: Option<Scratch>,
}

impl Input {
    /// Fetches `source` if it is remote. Otherwise it is a path or pattern in `local`.
    pub async fn fetch(
        builder: &Builder<'_>,
        local: &SourceTree,
        source: &str,
        args: &CopyArgs,
        checksum: Option<&str>,
    ) -> Result<Input, StepError> {
        let remote = match Remote::parse(source)? {
            Some(_) if !args.is_add => {
                return Err(StepError::UrlInCopy);
            }
            Some(remote) => remote,
            None if checksum.is_some() => {
                return Err(StepError::ChecksumWithoutUrl);
            }
            None => {
                return Ok(Input {
                    tree: local.clone(),
                    pattern: source.to_owned(),
                    unpacks: args.unpack.unwrap_or(args.is_add),
                    name: None,
                    scratch: None,
                });
            }
        };

        let scratch = Scratch::new(&builder.store.inner)?;
        let options = builder.options;
        let mut tree = SourceTree {
            owner: Owner::ROOT,
            ..SourceTree::image(vec![scratch.path().to_owned()])
        };
        let (pattern, name) = match remote {
            Remote::File(url) => {
                let name =
                    remote::download(url, &scratch.content(), checksum, &options.secrets).await?;
                (CONTENT.to_owned(), Some(name))
            }
            Remote::Git(repository) => {
                repository
                    .check_out(scratch.path(), checksum, options)
                    .await?;
                tree.ignore_rules = Arc::new(repository.ignore_rules(args.keep_git_dir)?);
                (repository.directory, None)
            }
        };
        Ok(Input {
            tree,
            pattern,
            unpacks: args.unpack == Some(true),
            name,
            scratch: Some(scratch),
        })
    }
}

impl CopyJob {
    /// Returns the files of the layer, and the directories that must exist until the layer is written.
    pub fn files(mut self) -> Result<(Files, Vec<Scratch>), StepError> {
        let mut scratch: Vec<Scratch> = self
            .inputs
            .iter_mut()
            .filter_map(|input| input.scratch.take())
            .collect();
        let mut sources = Vec::new();
        for input in &self.inputs {
            for mut matched in input.tree.matching(&input.pattern, self.parents)? {
                if let Some(name) = &input.name {
                    matched.name = name.into();
                }
                if input.unpacks
                    && let Some(directory) = extract(&self.store, &matched)?
                {
                    let tree = SourceTree::image(vec![directory.content()]);
                    sources.push((input, tree.find("")?, tree));
                    scratch.push(directory);
                } else {
                    sources.push((input, matched, input.tree.clone()));
                }
            }
        }

        let mut copier = Copier::new(&self.base_rootfs, Owner::ROOT);
        copier.mode = self.mode;
        copier.exclude = self.exclude;
        let has_file = !self.texts.is_empty()
            || sources
                .iter()
                .any(|(_, matched, _)| !matched.found.metadata.is_dir());
        let needs_directory = has_file && !self.parents && sources.len() + self.texts.len() > 1;
        let target = copier.target(&self.target, &self.working_dir, needs_directory)?;
        for (input, matched, tree) in &sources {
            copier.owner = self.owner.unwrap_or(tree.owner);
            if self.parents {
                let (dropped, _) = input.pattern.split_once("/./").unwrap_or_default();
                copier.copy_with_parents(
                    matched,
                    tree,
                    clean(Path::new(dropped)).iter().count(),
                    &target,
                )?;
            } else {
                copier.copy(matched, tree, &target)?;
            }
        }

        copier.owner = self.owner.unwrap_or(Owner::ROOT);
        for (name, text) in self.texts {
            copier.text(&name, text, &target)?;
        }
        Ok((copier.files, scratch))
    }
}

/// Extracts the file if it is a tar archive. Detection uses the content, not the file name.
fn extract(store: &Inner, source: &MatchedSource) -> Result<Option<Scratch>, StepError> {
    if !source.found.metadata.is_file() {
        return Ok(None);
    }
    let name = source.name.to_string_lossy();
    let failed = |cause| StepError::ExtractArchive {
        name: name.to_string(),
        cause,
    };
    let open = || decompress(&source.found.host_path).map_err(failed);
    if !matches!(
        tar::Archive::new(open()?).entries().map_err(failed)?.next(),
        Some(Ok(_))
    ) {
        return Ok(None);
    }
    let scratch = Scratch::new(store)?;
    std::fs::create_dir(scratch.content()).map_err(failed)?;
    crate::unpack::unpack(open()?, &scratch.content(), &name)?;
    Ok(Some(scratch))
}

/// Opens a file in any compression that `ADD` supports: xz, bzip2, and those of image layers.
fn decompress(path: &Path) -> io::Result<Box<dyn Read>> {
    let mut file = BufReader::new(File::open(path)?);
    match file.fill_buf()? {
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => {
            Ok(Box::new(lzma_rust2::XzReader::new(file, true)))
        }
        [b'B', b'Z', b'h', b'1'..=b'9', b'1', b'A', b'Y', ..] => {
            Ok(Box::new(bzip2::bufread::MultiBzDecoder::new(file)))
        }
        _ => crate::layer::decompress(file),
    }
}
