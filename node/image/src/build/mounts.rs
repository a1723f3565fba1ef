//! The mounts of a `RUN` instruction: their part of the cache key, and their sources on the host.
//!
//! The source of a bind mount is a copy. A step therefore sees no file that `.dockerignore` excludes, and cannot modify
//! the build context or a layer.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};

use tokio::task::JoinSet;

use super::cache::Key;
use super::cache_mount::{self, CacheMount};
use super::copying::Copier;
use super::error::{MountError, StepError};
use super::executor::{RunMount, RunMountSource};
use super::pack::{self, Files};
use super::scratch::{CONTENT, Scratch};
use super::sources::SourceTree;
use super::{Builder, run_blocking, ssh_agent};
use crate::dockerfile::SCRIPT_PATH;
use crate::dockerfile::mount::{Mount, MountType};
use crate::root::Root;

/// A mount whose source files have been read. It serializes to its part of the cache key, which includes the content of
/// neither a secret nor a cache.
#[derive(serde::Serialize)]
pub(super) struct PlannedMount {
    mount: Mount,
    /// The mount point, with the image's symlinks resolved.
    target: Option<PathBuf>,
    digest: String,
    #[serde(skip)]
    files: Files,
}

impl PlannedMount {
    /// `source` provides the files of a bind mount, or the initial files of a cache.
    pub async fn new(
        mount: Mount,
        source: Option<SourceTree>,
        rootfs: &Root,
        working_dir: &Path,
    ) -> Result<PlannedMount, StepError> {
        let mut target = None;
        if !mount.target.is_empty() {
            let path = rootfs.resolve(&working_dir.join(&mount.target))?.path;
            if path.as_os_str().is_empty() {
                return Err(MountError::TargetIsRoot(mount.target).into());
            }
            target = Some(Path::new("/").join(path));
        }
        run_blocking(move || {
            let files = source.map(|tree| source_files(&tree, &mount.source));
            let files = files.transpose()?.unwrap_or_default();
            let digest = digest(&files)?;
            Ok(PlannedMount {
                mount,
                target,
                digest,
                files,
            })
        })
        .await
    }

    /// Identifies the directory of a cache mount. As in BuildKit, another owner or mode gives another directory.
    fn cache_key(&self) -> Key {
        let Mount {
            id,
            source,
            uid,
            gid,
            mode,
            ..
        } = &self.mount;
        Key::of(&(id, source, uid, gid, mode, &self.digest))
    }
}

/// Returns the file or directory `path` as the content of a scratch directory.
fn source_files(tree: &SourceTree, path: &str) -> Result<Files, StepError> {
    let empty = Root::image(Vec::new());
    let mut copier = Copier::new(&empty, tree.owner);
    copier.copy_as(&tree.find(path)?, tree, Path::new(CONTENT))?;
    // The scratch directory keeps its own mode.
    copier.files.remove(Path::new(""));
    Ok(copier.files)
}

fn digest(files: &Files) -> Result<String, MountError> {
    pack::digest_of(files).map_err(MountError::ReadFiles)
}

/// The mounts of a running step. Dropping this value deletes or releases their sources.
#[derive(Default)]
pub(super) struct Mounts {
    pub list: Vec<RunMount>,
    pub env: BTreeMap<String, String>,
    agents: JoinSet<()>,
    caches: BTreeMap<Key, CacheMount>,
    scratch: Vec<Scratch>,
}

impl Mounts {
    pub async fn prepare(
        builder: &Builder<'_>,
        mut planned: Vec<PlannedMount>,
        script: Option<&str>,
    ) -> Result<Mounts, StepError> {
        let mut mounts = Mounts::default();
        // All builds lock caches in the same order, so that they cannot deadlock.
        planned.sort_by_cached_key(|planned| {
            (planned.mount.kind == MountType::Cache).then(|| planned.cache_key())
        });
        for mount in planned {
            mounts.add(builder, mount).await?;
        }
        if let Some(script) = script {
            let executable = Mount {
                mode: 0o755,
                ..Mount::default()
            };
            let source = mounts.file(builder, &executable, script.as_bytes())?;
            mounts.list.push(RunMount {
                source,
                target: SCRIPT_PATH.into(),
                read_only: true,
            });
        }
        mounts
            .list
            .sort_by(|one, other| one.target.cmp(&other.target));
        Ok(mounts)
    }

    async fn add(&mut self, builder: &Builder<'_>, planned: PlannedMount) -> Result<(), StepError> {
        let key = planned.cache_key();
        let PlannedMount {
            mount,
            mut target,
            digest: expected,
            files,
        } = planned;
        let source = match mount.kind {
            MountType::Tmpfs => RunMountSource::Tmpfs {
                size_bytes: mount.size_bytes,
            },
            MountType::Bind => {
                let scratch = Scratch::new(&builder.store.inner)?;
                let copying = run_blocking(move || {
                    pack::extract(&files, scratch.path())?;
                    match digest(&files)? == expected {
                        true => Ok(scratch),
                        false => Err(StepError::SourceChanged),
                    }
                });
                self.keep(copying.await?)
            }
            MountType::Cache => {
                let cache = match self.caches.entry(key.clone()) {
                    Entry::Occupied(held) => held.into_mut(),
                    Entry::Vacant(slot) => {
                        slot.insert(cache_mount::acquire(builder, &key, &mount, &files).await?)
                    }
                };
                RunMountSource::Bind(cache.path.clone())
            }
            MountType::Secret => {
                let Some(value) = builder.options.secrets.get(&mount.id) else {
                    return skip_if_optional(
                        &mount,
                        MountError::MissingSecret {
                            id: mount.id.clone(),
                        },
                    );
                };
                if !mount.env.is_empty() {
                    let text = str::from_utf8(value)
                        .ok()
                        .filter(|text| !text.contains('\0'));
                    let text = text.ok_or_else(|| MountError::SecretNotText {
                        id: mount.id.clone(),
                    })?;
                    self.env.insert(mount.env.clone(), text.to_owned());
                }
                if target.is_none() {
                    return Ok(());
                }
                self.file(builder, &mount, value)?
            }
            MountType::Ssh => {
                let Some(agent) = builder.options.ssh_agents.get(&mount.id) else {
                    return skip_if_optional(
                        &mount,
                        MountError::MissingSshAgent {
                            id: mount.id.clone(),
                        },
                    );
                };
                let default = format!("/run/buildkit/ssh_agent.{}", self.agents.len());
                let socket = target.get_or_insert(default.into()).display().to_string();
                self.env.entry("SSH_AUTH_SOCK".to_owned()).or_insert(socket);
                let scratch = Scratch::new(&builder.store.inner)?;

                self.agents.spawn(
                    ssh_agent::forward(&scratch, agent.clone())
                        .map_err(MountError::CreateSshSocket)?,
                );
                scratch
                    .set_content_owner(mount.uid, mount.gid, mount.mode)
                    .map_err(MountError::CreateSshSocket)?;
                self.keep(scratch)
            }
        };

        let read_only = mount.read_only;
        self.list.extend(target.map(|target| RunMount {
            source,
            target,
            read_only,
        }));
        Ok(())
    }

    fn file(
        &mut self,
        builder: &Builder<'_>,
        mount: &Mount,
        content: &[u8],
    ) -> Result<RunMountSource, StepError> {
        let scratch = Scratch::new(&builder.store.inner)?;
        std::fs::write(scratch.content(), content)
            .and_then(|()| scratch.set_content_owner(mount.uid, mount.gid, mount.mode))
            .map_err(MountError::WriteFile)?;
        Ok(self.keep(scratch))
    }

    fn keep(&mut self, scratch: Scratch) -> RunMountSource {
        let source = RunMountSource::Bind(scratch.content());
        self.scratch.push(scratch);
        source
    }
}

/// Returns `error` if the mount is required. An optional mount without a source is skipped.
fn skip_if_optional(mount: &Mount, error: MountError) -> Result<(), StepError> {
    if mount.required {
        Err(error.into())
    } else {
        Ok(())
    }
}
