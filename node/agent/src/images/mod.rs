//! Image manager: pull policies, pull secrets and removal of unused images.

pub(crate) mod builtin;

use crate::context::object_cache::{self, ObjectCache, Reference, ReferenceKind};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::Semaphore;
use trireme_image::{Image, ImageError, ImageStore, PullProgress, PullSecrets};
use trireme_node_lifecycle::ImageOutcome;

/// Limit on concurrent image pulls. It is high enough to saturate a network link, and low enough that every pull gets a
/// useful share of the bandwidth.
const MAX_PARALLEL_PULLS: usize = 4;

/// Delay before a pull's first progress event. The interval then doubles, which gives at most nine events within
/// `PULL_TIMEOUT`.
const INITIAL_PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Reference prefix of the built-in images, which exist in no registry.
const BUILTIN_PREFIX: &str = "trireme.local/";

/// Returns the error message for an unknown built-in image.
fn no_such_builtin(image: &str, available: &[Image]) -> String {
    let mut names: Vec<&str> = available
        .iter()
        .flat_map(|image| &image.references)
        .filter(|name| name.starts_with(BUILTIN_PREFIX) && !name.contains('@'))
        .map(String::as_str)
        .collect();
    names.sort_unstable();
    format!(
        "image {image:?} does not exist: {} is reserved for built-in images, and this node has only {}",
        BUILTIN_PREFIX.trim_end_matches('/'),
        names.join(", ")
    )
}

/// A pod's need for an image.
#[derive(Clone, Copy)]
pub(crate) struct ImageRequest<'a> {
    pub image: &'a str,
    /// The `imagePullPolicy`.
    pub policy: &'a str,
    pub pod_directory: &'a Path,
}

impl ImageRequest<'_> {
    /// Returns the file that records that the pod's credentials for an image were verified. With it, a container can
    /// restart while the pod's Secrets are unavailable.
    fn marker(&self, image: &Image) -> PathBuf {
        let name = format!("verified-image-{}", image.id.replace(':', "-"));
        self.pod_directory.join(name)
    }

    fn is_verified(&self, image: &Image) -> bool {
        self.marker(image).exists()
    }

    fn mark_verified(&self, image: &Image) {
        if let Err(error) = std::fs::write(self.marker(image), "") {
            tracing::warn!(image = self.image, %error, "failed to record that a pod may use an image");
        }
    }
}

fn failed(reason: &str, message: String) -> ImageOutcome {
    ImageOutcome::Failed {
        reason: reason.to_owned(),
        message,
    }
}

/// Manages this node's container images: it holds the image store and limits the number of concurrent pulls.
pub(crate) struct Images {
    store: ImageStore,
    pulls: Semaphore,
}

/// Formats milliseconds like Go's `time.Duration`.
pub(crate) fn go_duration_ms(milliseconds: i64) -> String {
    if milliseconds < 1000 {
        return format!("{milliseconds}ms");
    }
    let minutes = milliseconds / 60_000;
    let rest = milliseconds % 60_000;
    let mut seconds = format!("{}.{:03}", rest / 1000, rest % 1000);
    while seconds.ends_with('0') {
        seconds.pop();
    }
    let seconds = seconds.trim_end_matches('.');
    if minutes > 0 {
        format!("{minutes}m{seconds}s")
    } else {
        format!("{seconds}s")
    }
}

fn format_progress((done, total): (u64, u64)) -> String {
    let megabytes = |bytes: u64| bytes as f64 / 1e6;
    match total {
        0 => "waiting for the registry".to_owned(),
        _ if done >= total => "unpacking".to_owned(),
        _ => format!("{:.1} of {:.1} MB", megabytes(done), megabytes(total)),
    }
}

fn reference_of(image: &Image, requested: &str) -> String {
    image
        .references
        .iter()
        .find(|name| name.ends_with(requested) || name.ends_with(&format!("{requested}:latest")))
        .or(image.references.first())
        .cloned()
        .unwrap_or_else(|| requested.to_owned())
}

impl Images {
    pub fn new(store: ImageStore) -> Self {
        Images {
            store,
            pulls: Semaphore::new(MAX_PARALLEL_PULLS),
        }
    }

    pub fn store(&self) -> &ImageStore {
        &self.store
    }

    /// Ensures that an image is on this node and that the pod may use it, pulling it if necessary. Calls the `pulling`
    /// callback when a pull starts. Calls `report_progress` repeatedly during a slow pull.
    pub async fn ensure(
        &self,
        request: ImageRequest<'_>,
        secrets: impl AsyncFnOnce() -> PullSecrets,
        pulling: impl AsyncFnOnce(),
        report_progress: impl Fn(String),
    ) -> ImageOutcome {
        let ImageRequest { image, policy, .. } = request;
        let store = self.store.clone();
        let name = image.to_owned();
        let found = tokio::task::spawn_blocking(move || store.get(&name)).await;
        let present = match found {
            Ok(Ok(found)) => found,
            Ok(Err(error)) => return failed(error.reason(), error.to_string()),
            Err(error) => return failed("ErrImagePull", error.to_string()),
        };

        // Built-in images exist in no registry, so the pull policy `Always` does not apply to them.
        let builtin = image.starts_with(BUILTIN_PREFIX);
        let cached = present.filter(|_| builtin || policy != "Always");
        let outcome = |cached: &Image| ImageOutcome::Present {
            reference: reference_of(cached, image),
            id: cached.digest_reference.clone(),
        };
        // Check without the Secrets first, because reading them needs the API server.
        if let Some(cached) = &cached
            && (self.store.may_use(cached, image, &PullSecrets::none())
                || request.is_verified(cached))
        {
            return outcome(cached);
        }
        let secrets = secrets().await;
        if let Some(cached) = &cached
            && self.store.may_use(cached, image, &secrets)
        {
            request.mark_verified(cached);
            return outcome(cached);
        }

        if policy == "Never" {
            let message =
                format!("Container image \"{image}\" is not present with pull policy of Never");
            return failed("ErrImageNeverPull", message);
        }
        if builtin {
            return match self.store.list() {
                Ok(available) => failed("ErrImagePull", no_such_builtin(image, &available)),
                Err(error) => failed("ErrImagePull", error.to_string()),
            };
        }
        pulling().await;
        self.pull(request, secrets, report_progress).await
    }

    async fn pull(
        &self,
        request: ImageRequest<'_>,
        mut secrets: PullSecrets,
        report_progress: impl Fn(String),
    ) -> ImageOutcome {
        let image = request.image;
        // A credential provider that hangs must not occupy one of the pull permits.
        self.store
            .add_provider_credentials(image, &mut secrets)
            .await;
        let Ok(_permit) = self.pulls.acquire().await else {
            return failed("ErrImagePull", "the node is shutting down".to_owned());
        };

        let started = Timestamp::now();
        let progress = PullProgress::default();
        let mut pull = self
            .store
            .pull_with_progress(image, &secrets, progress.clone());
        let watched = async {
            let mut interval = INITIAL_PROGRESS_INTERVAL;
            loop {
                if let Ok(pulled) = tokio::time::timeout(interval, &mut pull).await {
                    return pulled;
                }
                report_progress(format!(
                    "Pulling image \"{image}\": {}",
                    format_progress(progress.bytes())
                ));
                interval *= 2;
            }
        };
        match watched.await {
            Ok(pulled) => {
                if !self.store.may_use(&pulled, image, &PullSecrets::none()) {
                    request.mark_verified(&pulled);
                }
                let took = Timestamp::now().duration_since(started).as_millis();
                ImageOutcome::Pulled {
                    reference: reference_of(&pulled, image),
                    id: pulled.digest_reference,
                    took: go_duration_ms(i64::try_from(took).unwrap_or(i64::MAX)),
                    size_bytes: pulled.size_bytes,
                }
            }
            Err(error) => failed(error.reason(), error.to_string()),
        }
    }

    /// Removes the images and layers that no container uses. Returns the number of bytes freed.
    pub async fn collect(
        &self,
        used: &BTreeSet<String>,
        layers: &BTreeSet<PathBuf>,
    ) -> Result<u64, ImageError> {
        self.store.collect(used, layers).await
    }
}

/// Returns the pod's image pull secrets, and the names of the Secrets that are missing or unreadable.
pub(crate) async fn pull_secrets(
    pod: &Pod,
    references: &ObjectCache,
) -> (PullSecrets, Vec<String>) {
    let mut secrets = PullSecrets::none();
    let mut problems = Vec::new();
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    let names = pod
        .spec
        .iter()
        .flat_map(|spec| spec.image_pull_secrets.iter().flatten())
        // Skip entries with an empty name. Helm charts often generate such an entry when no pull secret is configured.
        .filter(|secret| !secret.name.is_empty());
    for secret in names {
        let reference = Reference {
            kind: ReferenceKind::Secret,
            namespace: namespace.clone(),
            name: secret.name.clone(),
        };
        let object = match references.get(&reference).await {
            Ok(Some(object)) => object,
            Ok(None) => {
                problems.push(secret.name.clone());
                continue;
            }
            Err(error) => {
                tracing::warn!(
                    secret = secret.name,
                    error = error.to_string(),
                    "failed to read an image pull secret"
                );
                problems.push(secret.name.clone());
                continue;
            }
        };

        let content = object_cache::content(ReferenceKind::Secret, &object);
        let mut credentials = PullSecrets::none();
        let added = if let Some(json) = content.get(".dockerconfigjson") {
            credentials.add_docker_config_json(json)
        } else if let Some(json) = content.get(".dockercfg") {
            credentials.add_docker_cfg(json)
        } else {
            problems.push(secret.name.clone());
            continue;
        };
        if let Err(error) = added {
            tracing::warn!(secret = secret.name, %error, "failed to parse an image pull secret");
            problems.push(secret.name.clone());
        }
        secrets.add_pod_secret(trireme_model::meta::uid(&object), credentials);
    }
    (secrets, problems)
}

#[cfg(test)]
mod tests {
    use super::{go_duration_ms, no_such_builtin, reference_of};
    use trireme_image::Image;

    fn image(references: &[&str]) -> Image {
        Image {
            id: "sha256:1".to_owned(),
            references: references.iter().map(|name| (*name).to_owned()).collect(),
            digest_reference: String::new(),
            layers: Vec::new(),
            config: trireme_image::ImageConfig::default(),
            size_bytes: 0,
        }
    }

    #[test]
    fn unknown_builtin_error_lists_available_images() {
        let available = [
            image(&["trireme.local/proxy:latest"]),
            image(&["docker.io/library/busybox:1"]),
            image(&["trireme.local/hello:latest", "trireme.local/hello@sha256:2"]),
        ];
        assert_eq!(
            no_such_builtin("trireme.local/nosuch", &available),
            "image \"trireme.local/nosuch\" does not exist: trireme.local is reserved for built-in images, and \
             this node has only trireme.local/hello:latest, trireme.local/proxy:latest"
        );
    }

    #[test]
    fn reports_requested_reference() {
        let both = image(&[
            "docker.io/library/busybox:1",
            "docker.io/library/busybox:latest",
        ]);
        let shown = |requested: &str| reference_of(&both, requested);
        assert_eq!(shown("busybox"), "docker.io/library/busybox:latest");
        assert_eq!(shown("busybox:1"), "docker.io/library/busybox:1");
    }

    #[test]
    fn formats_durations_like_go() {
        for (milliseconds, text) in [
            (7, "7ms"),
            (1000, "1s"),
            (1230, "1.23s"),
            (61_005, "1m1.005s"),
        ] {
            assert_eq!(go_duration_ms(milliseconds), text);
        }
    }
}
