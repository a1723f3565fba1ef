//! Lists and inspects the node's images.

use super::wire::{failed, info, nanoseconds};
use crate::pod::PodManager;
use serde_json::json;
use tonic::Status;
use trireme_image::Image;
use trireme_proto_cri as cri;

pub(super) fn list(
    manager: &PodManager,
    request: cri::ListImagesRequest,
) -> Result<cri::ListImagesResponse, Status> {
    let name = request
        .filter
        .and_then(|filter| filter.image)
        .unwrap_or_default()
        .image;
    let images = match name.is_empty() {
        true => manager.images.store().list().map_err(failed)?,
        false => Vec::from_iter(find(manager, &name)?),
    };
    Ok(cri::ListImagesResponse {
        images: images.iter().map(describe).collect(),
    })
}

/// An unknown image is an empty response, not an error.
pub(super) fn inspect(
    manager: &PodManager,
    request: cri::ImageStatusRequest,
) -> Result<cri::ImageStatusResponse, Status> {
    let Some(image) = find(manager, &request.image.unwrap_or_default().image)? else {
        return Ok(Default::default());
    };
    let config = &image.config;
    let details = json!({"imageSpec": {"config": {
        "Entrypoint": config.entrypoint,
        "Cmd": config.cmd,
        "Env": config.env,
        "User": config.user,
        "WorkingDir": config.working_dir,
        "Labels": config.labels,
    }}});
    Ok(cri::ImageStatusResponse {
        image: Some(describe(&image)),
        info: info(request.verbose, details),
    })
}

pub(super) fn usage(manager: &PodManager) -> Result<cri::ImageFsInfoResponse, Status> {
    let images = manager.images.store().list().map_err(failed)?;
    let usage = cri::FilesystemUsage {
        timestamp: nanoseconds(trireme_client::now()),
        fs_id: Some(cri::FilesystemIdentifier {
            mountpoint: manager
                .context
                .config
                .data
                .join("images")
                .display()
                .to_string(),
        }),
        used_bytes: Some(cri::UInt64Value {
            value: images.iter().map(|image| image.size_bytes).sum(),
        }),
    };
    Ok(cri::ImageFsInfoResponse {
        image_filesystems: vec![usage],
    })
}

/// Finds an image by its name, or by a prefix of its ID that no other image has.
fn find(manager: &PodManager, name: &str) -> Result<Option<Image>, Status> {
    let store = manager.images.store();
    if let Ok(Some(image)) = store.get(name) {
        return Ok(Some(image));
    }

    let prefix = format!("sha256:{}", name.trim_start_matches("sha256:"));
    let mut images = store.list().map_err(failed)?;
    images.retain(|image| image.id.starts_with(&prefix));
    Ok(images.pop().filter(|_| images.is_empty()))
}

fn describe(image: &Image) -> cri::Image {
    let (mut repo_digests, repo_tags): (Vec<String>, Vec<String>) = image
        .references
        .iter()
        .cloned()
        .partition(|name| name.contains('@'));
    if image.digest_reference != image.id && !repo_digests.contains(&image.digest_reference) {
        repo_digests.push(image.digest_reference.clone());
    }

    let user = image.config.user.split(':').next().unwrap_or_default();
    let uid = user.parse().ok().map(|value| cri::Int64Value { value });
    cri::Image {
        id: image.id.clone(),
        repo_tags,
        repo_digests,
        size: image.size_bytes,
        username: if uid.is_some() {
            String::new()
        } else {
            user.to_owned()
        },
        uid,
    }
}
