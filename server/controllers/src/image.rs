//! Container image names.

const DEFAULT_REGISTRY: &str = "docker.io";

/// Normalizes an image name to the form that nodes report: `nginx` becomes `docker.io/library/nginx:latest`. A digest
/// replaces any tag.
pub(crate) fn normalize_name(image: &str) -> String {
    let (registry, path) = match image.split_once('/') {
        Some((first, path)) if first.contains(['.', ':']) || first == "localhost" => (first, path),
        _ => (DEFAULT_REGISTRY, image),
    };
    let official = registry == DEFAULT_REGISTRY && !path.contains('/');
    let folder = if official { "library/" } else { "" };
    let tag_of = |path: &str| {
        path.rfind(':')
            .filter(|colon| !path[*colon..].contains('/'))
    };
    let Some((name, digest)) = path.split_once('@') else {
        let tag = tag_of(path).map_or(":latest", |_| "");
        return format!("{registry}/{folder}{path}{tag}");
    };
    let name = tag_of(name).map_or(name, |colon| &name[..colon]);
    format!("{registry}/{folder}{name}@{digest}")
}

#[cfg(test)]
mod tests {
    use super::normalize_name;

    #[test]
    fn normalizes_image_names() {
        for (image, normalized) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("nginx:1.27", "docker.io/library/nginx:1.27"),
            ("istio/proxy", "docker.io/istio/proxy:latest"),
            ("docker.io/nginx:1", "docker.io/library/nginx:1"),
            ("localhost/web", "localhost/web:latest"),
            ("localhost:5000/web", "localhost:5000/web:latest"),
            ("ghcr.io/a/b:1@sha256:aa", "ghcr.io/a/b@sha256:aa"),
        ] {
            assert_eq!(normalize_name(image), normalized);
            assert_eq!(
                normalize_name(normalized),
                normalized,
                "normalization must be idempotent"
            );
        }
    }
}
