//! Built-in images: parses their OCI configuration and builds the proxy image.

use crate::config::BuiltinImage;
use crate::error::AgentError;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use trireme_image::ImageConfig;

/// Reference of the built-in proxy image, which mesh sidecars and gateways run.
const PROXY_REFERENCE: &str = "trireme.local/proxy:latest";
/// The standalone proxy binary, expected next to this executable.
const PROXY_BINARY: &str = "trireme-proxy";
/// Alias of the proxy binary, so that commands from Istio's documentation work: `kubectl exec POD -c istio-proxy --
/// pilot-agent request GET stats`.
const PILOT_AGENT_ALIAS: &str = "pilot-agent";
/// Host programs that are copied into the proxy image so that users can inspect a proxy's certificates. A program is
/// skipped if the host does not have it.
const TOOLS: [&str; 5] = ["sh", "cat", "grep", "ls", "openssl"];
/// Symlinks in the proxy image, as (link, target). The link is the path at which users conventionally look for a
/// certificate. The target is the file to which an injected sidecar proxy writes it.
const CERTIFICATES: [(&str, &str); 2] = [
    ("/etc/certs/cert-chain.pem", "/dev/shm/cert-chain.pem"),
    ("/etc/certs/root-cert.pem", "/dev/shm/root-cert.pem"),
];
/// Path of the running executable. It is used as the mesh proxy if the standalone `trireme-proxy` binary is missing.
const SELF_EXE: &str = "/proc/self/exe";
/// The user that the proxy runs as. Its traffic is exempt from interception.
const PROXY_USER: (&str, u32) = ("istio-proxy", trireme_network::intercept::PROXY_USER);

/// Returns the path of the `trireme-proxy` binary in the same directory as `executable`. If that binary is missing,
/// returns the path of the running executable.
pub(crate) fn proxy_binary(executable: &Path) -> PathBuf {
    let standalone = Some(executable.with_file_name(PROXY_BINARY));
    standalone
        .filter(|path| path.is_file())
        .unwrap_or_else(|| SELF_EXE.into())
}

/// Builds the image `trireme.local/proxy` for mesh sidecars and gateways. The image contains the `trireme-proxy` binary
/// from the directory of `executable`. If that binary is missing, it contains the running executable instead. The
/// host's shared libraries that the chosen binary needs are also included. With either binary, a pod spec uses the
/// `args` `proxy sidecar` or `proxy router`.
///
/// # Errors
/// Fails if the binary or one of its libraries cannot be read.
pub fn proxy_image(executable: &Path) -> Result<BuiltinImage, AgentError> {
    let binary = proxy_binary(executable);
    let (name, aliases) = if binary.ends_with(PROXY_BINARY) {
        (PROXY_BINARY, &[PILOT_AGENT_ALIAS][..])
    } else {
        ("trireme", &[][..])
    };
    let target = format!("/usr/local/bin/{name}");
    let layer = trireme_image::ProgramLayer::with_tools(
        &binary,
        &target,
        aliases,
        PROXY_USER,
        &TOOLS,
        &CERTIFICATES,
    )?;

    let (_, user) = PROXY_USER;
    let mut environment = vec!["PATH=/usr/local/bin:/bin".to_owned()];
    if !layer.library_path.is_empty() {
        environment.push(format!("LD_LIBRARY_PATH={}", layer.library_path));
    }

    let config = json!({"config": {
        "Entrypoint": [target],
        "Cmd": ["proxy", "sidecar"],
        "Env": environment,
        "User": format!("{user}:{user}"),
        "WorkingDir": "/",
    }});
    Ok(BuiltinImage {
        reference: PROXY_REFERENCE.to_owned(),
        config: config.to_string().into_bytes(),
        layer: layer.tar,
    })
}

/// Parses the fields of an OCI image configuration that are needed to create containers.
pub(crate) fn config(json: &[u8]) -> serde_json::Result<ImageConfig> {
    let value: Value = serde_json::from_slice(json)?;
    let section = value.get("config").unwrap_or(&value);
    let text = |name: &str| {
        section
            .get(name)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    };
    let list = |name: &str| -> Vec<String> {
        let items = section.get(name).and_then(Value::as_array);
        items
            .into_iter()
            .flatten()
            .filter_map(|item| item.as_str().map(str::to_owned))
            .collect()
    };

    let keys = |name: &str| -> Vec<String> {
        let map = section.get(name).and_then(Value::as_object);
        map.into_iter()
            .flat_map(|map| map.keys().cloned())
            .collect()
    };
    let labels = section.get("Labels").and_then(Value::as_object);
    Ok(ImageConfig {
        entrypoint: list("Entrypoint"),
        cmd: list("Cmd"),
        env: list("Env"),
        user: text("User"),
        working_dir: text("WorkingDir"),
        exposed_ports: keys("ExposedPorts"),
        volumes: keys("Volumes"),
        stop_signal: text("StopSignal"),
        labels: labels
            .into_iter()
            .flatten()
            .map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned()))
            .collect(),
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn proxy_image_prefers_standalone_binary() {
        let directory = tempfile::tempdir().unwrap();
        let own = super::proxy_image(&directory.path().join("trireme")).unwrap();
        let read = super::config(&own.config).unwrap();
        assert_eq!(read.entrypoint, ["/usr/local/bin/trireme"]);
        assert_eq!(read.user, "1337:1337");
        std::fs::copy("/bin/true", directory.path().join("trireme-proxy")).unwrap();
        let standalone = super::proxy_image(&directory.path().join("trireme")).unwrap();
        let read = super::config(&standalone.config).unwrap();
        assert_eq!(read.entrypoint, ["/usr/local/bin/trireme-proxy"]);
        assert_ne!(
            own.layer, standalone.layer,
            "a different binary must produce a different layer"
        );
    }

    #[test]
    fn oci_configurations_are_read() {
        let json = br#"{"architecture":"amd64","config":{"Entrypoint":["/hello"],"Env":["A=b"],"ExposedPorts":{"8080/tcp":{}}}}"#;
        let config = super::config(json).unwrap();
        assert_eq!(config.entrypoint, ["/hello"]);
        assert_eq!(config.env, ["A=b"]);
        assert_eq!(config.exposed_ports, ["8080/tcp"]);
        assert!(super::config(b"{").is_err());
    }
}
