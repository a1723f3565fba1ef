//! An image registry (Debian's `docker-registry`) in its own network namespace, and test images for it.

use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::bridged_namespace::BridgedNamespace;
use crate::wait::eventually;

const PORT: u16 = 5000;

pub struct Registry {
    process: Child,
    namespace: BridgedNamespace,
    pub address: Ipv4Addr,
}

impl Registry {
    /// Starts an image registry that serves plain HTTP at `10.88.<number>.2`. If `user` contains a name and password,
    /// the registry requires basic authentication with them.
    pub fn start(number: u8, user: Option<(&str, &str)>) -> Result<Self> {
        let namespace = BridgedNamespace::create(format!("trmreg{number}"), [10, 88, number])?;
        let address = namespace.address;
        let scratch = &namespace.scratch;
        let mut config = format!(
            "version: 0.1\nstorage:\n  filesystem:\n    rootdirectory: {}\nhttp:\n  addr: 0.0.0.0:{PORT}\n",
            scratch.path().join("storage").display()
        );
        if let Some((name, password)) = user {
            let file = scratch.path().join("htpasswd");
            std::fs::write(&file, htpasswd(name, password)?)?;
            config.push_str(&format!(
                "auth:\n  htpasswd:\n    realm: trireme-test\n    path: {}\n",
                file.display()
            ));
        }

        let config_path = scratch.path().join("config.yml");
        std::fs::write(&config_path, config)?;

        let log = std::fs::File::create(scratch.path().join("log"))?;
        let mut command = Command::new("docker-registry");
        command
            .arg("serve")
            .arg(&config_path)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);

        let process = trireme_network::spawn_in_netns(&mut command, &namespace.path)?;
        let registry = Self {
            process,
            namespace,
            address,
        };
        eventually(
            "the registry accepts connections",
            Duration::from_secs(20),
            || {
                std::net::TcpStream::connect_timeout(
                    &(address, PORT).into(),
                    Duration::from_millis(500),
                )
                .context("failed to connect to the registry")
            },
        )?;
        Ok(registry)
    }

    /// Returns the `host:port` used in image references.
    pub fn host(&self) -> String {
        format!("{}:{PORT}", self.address)
    }

    /// Writes a file to the registry fixture's temporary directory, and returns its path. The file is deleted when the
    /// fixture is dropped.
    pub fn scratch_file(&self, name: &str, text: &str) -> Result<PathBuf> {
        let path = self.namespace.scratch.path().join(name);
        std::fs::write(&path, text)?;
        Ok(path)
    }

    /// Builds and pushes a busybox image in which the file `/etc/version` contains the image's tag. Returns the image
    /// reference.
    pub fn push_busybox(
        &self,
        repository: &str,
        tag: &str,
        user: Option<(&str, &str)>,
    ) -> Result<String> {
        let layout = self
            .namespace
            .scratch
            .path()
            .join(format!("{repository}-{tag}"));
        let root = self
            .namespace
            .scratch
            .path()
            .join(format!("{repository}-{tag}-root"));
        std::fs::create_dir_all(root.join("bin"))?;
        std::fs::create_dir_all(root.join("tmp"))?;
        std::fs::create_dir_all(root.join("etc"))?;
        std::fs::copy("/bin/busybox", root.join("bin/busybox"))?;
        std::fs::set_permissions(
            root.join("bin/busybox"),
            std::fs::Permissions::from_mode(0o755),
        )?;
        for applet in [
            "sh", "sleep", "cat", "echo", "httpd", "wget", "nslookup", "env", "ls", "id", "nc",
            "stty", "true", "false", "hostname", "kill", "dd", "head", "cut",
        ] {
            let link = root.join("bin").join(applet);
            if !link.exists() {
                std::os::unix::fs::symlink("busybox", link)?;
            }
        }

        // The statically linked busybox crashes when it uses glibc's DNS resolver. For name lookups, include the small,
        // dynamically linked `getent` and its libraries.
        for file in [
            "/usr/bin/getent",
            "/lib/x86_64-linux-gnu/libc.so.6",
            "/lib64/ld-linux-x86-64.so.2",
        ] {
            let target = root.join(file.trim_start_matches('/'));
            if let Some(parent) = target.parent() {
                std::fs::create_dir_all(parent)?;
            }
            std::fs::copy(file, &target).with_context(|| format!("failed to copy {file}"))?;
        }

        std::fs::write(root.join("etc/version"), format!("{tag}\n"))?;
        std::fs::write(root.join("etc/passwd"), "root:x:0:0::/:/bin/sh\n")?;
        let image = format!("{}:{tag}", layout.display());
        run("umoci", &["init", "--layout", path(&layout)?])?;
        run("umoci", &["new", "--image", &image])?;
        run("umoci", &["insert", "--image", &image, path(&root)?, "/"])?;
        run(
            "umoci",
            &[
                "config",
                "--image",
                &image,
                "--config.cmd",
                "/bin/sh",
                "--config.env",
                "PATH=/bin:/usr/bin",
                "--config.env",
                &format!("VERSION={tag}"),
            ],
        )?;

        let target = format!("docker://{}/{repository}:{tag}", self.host());
        let source = format!("oci:{image}");
        let mut arguments = vec!["copy", "--insecure-policy", "--dest-tls-verify=false"];
        let credentials = user.map(|(name, password)| format!("{name}:{password}"));
        if let Some(credentials) = &credentials {
            arguments.extend(["--dest-creds", credentials]);
        }

        arguments.extend([source.as_str(), target.as_str()]);
        run("skopeo", &arguments)?;
        Ok(format!("{}/{repository}:{tag}", self.host()))
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // Ignore errors, because the registry process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn path(path: &Path) -> Result<&str> {
    path.to_str().context("path is not valid UTF-8")
}

fn run(program: &str, arguments: &[&str]) -> Result<()> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .with_context(|| {
            format!("failed to run {program} (run `scripts/setup.sh test` and scripts/peers.sh)")
        })?;
    ensure!(
        output.status.success(),
        "{program} {} failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Returns a bcrypt htpasswd entry, the only kind that the registry accepts.
fn htpasswd(user: &str, password: &str) -> Result<String> {
    let output = Command::new("htpasswd")
        .args(["-nbB", user, password])
        .output()
        .context("failed to run htpasswd (package apache2-utils; install it with `scripts/setup.sh test`)")?;
    ensure!(output.status.success(), "htpasswd failed");
    Ok(String::from_utf8(output.stdout)?)
}
