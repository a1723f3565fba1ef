//! Builds an image layer from a host binary and its shared libraries. The built-in images are created this way, so they
//! need neither a registry nor a statically linked binary.

use std::collections::BTreeSet;
use std::path::Path;

use tar::{EntryType, Header};

use crate::elf;
use crate::error::ImageError;

/// NSS and resolver libraries that glibc loads at run time for host lookups. They are included if they exist.
const NSS_LIBRARIES: [&str; 3] = ["libnss_files.so.2", "libnss_dns.so.2", "libresolv.so.2"];
/// Locations of the system CA bundle on common distributions.
const CA_BUNDLE_PATHS: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];
/// Path of the CA bundle in the image.
const CA_BUNDLE_TARGET: &str = "etc/ssl/certs/ca-certificates.crt";

/// An image layer that contains a host binary and its shared libraries, together with the `LD_LIBRARY_PATH` value that
/// the image must set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProgramLayer {
    /// An uncompressed tar archive. It is reproducible for the same binary and libraries.
    pub tar: Vec<u8>,
    /// Library directories for `LD_LIBRARY_PATH`. Empty for a static binary.
    pub library_path: String,
}

/// Returns the header of an empty, root-owned entry with a zero timestamp, which keeps the archive reproducible.
fn header(kind: EntryType, mode: u32) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_mtime(0);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    header
}

/// Builds a layer that contains the binary `program` at the absolute path `target`. For each name in `aliases`, a link
/// to the binary is created in the binary's directory. The layer also contains the binary's interpreter and libraries,
/// `/tmp`, the system CA bundle, and a user with the given name and UID.
///
/// # Errors
/// Fails if the binary is unreadable or not ELF, or if one of its libraries is missing.
pub fn program_layer(
    program: &Path,
    target: &str,
    aliases: &[&str],
    user: (&str, u32),
) -> Result<ProgramLayer, ImageError> {
    ProgramLayer::with_tools(program, target, aliases, user, &[], &[])
}

impl ProgramLayer {
    /// Builds an image layer from a host binary, like [`program_layer`], and also adds the given `links` to it. `tools`
    /// names further host binaries. Each one that exists on this host is copied to the layer's `/bin`.
    ///
    /// # Errors
    /// Fails if the binary is unreadable or not ELF, or if one of its libraries is missing.
    pub fn with_tools(
        program: &Path,
        target: &str,
        aliases: &[&str],
        user: (&str, u32),
        tools: &[&str],
        links: &[(&str, &str)],
    ) -> Result<ProgramLayer, ImageError> {
        let (bytes, mut needed) = elf::dependency_closure(program)?;
        let failed = |e: std::io::Error| ImageError::io("pack", program, e);
        let mut archive = tar::Builder::new(Vec::with_capacity(bytes.len()));
        let mut put = |path: &str, mode: u32, bytes: &[u8]| -> Result<(), ImageError> {
            let mut header = header(EntryType::Regular, mode);
            header.set_size(bytes.len() as u64);
            let path = path.trim_start_matches('/');
            archive
                .append_data(&mut header, path, bytes)
                .map_err(failed)
        };
        put(target, 0o755, &bytes)?;
        // The binary is most of the archive, and this function determines the peak memory of a small node's agent.
        drop(bytes);

        for tool in tools {
            let mut places = ["/usr/bin", "/bin"].into_iter();
            let Some((bytes, mut more)) = places.find_map(|directory| {
                elf::dependency_closure(&Path::new(directory).join(tool)).ok()
            }) else {
                continue;
            };
            put(&format!("bin/{tool}"), 0o755, &bytes)?;
            more.retain(|file| needed.iter().all(|existing| existing.path != file.path));
            needed.extend(more);
        }

        let mut directories = BTreeSet::new();
        for file in &needed {
            put(&file.path.to_string_lossy(), 0o755, &file.bytes)?;
            if let Some(directory) = file.path.parent() {
                directories.insert(directory.to_owned());
            }
        }

        for directory in &directories {
            for name in NSS_LIBRARIES {
                let path = directory.join(name);
                if needed.iter().any(|file| file.path == path) {
                    continue;
                }
                if let Ok(bytes) = std::fs::read(&path) {
                    put(&path.to_string_lossy(), 0o755, &bytes)?;
                }
            }
        }

        let (name, number) = user;
        let passwd = format!("root:x:0:0:root:/:/\n{name}:x:{number}:{number}:{name}:/:/\n");
        put("etc/passwd", 0o644, passwd.as_bytes())?;
        let group = format!("root:x:0:\n{name}:x:{number}:\n");
        put("etc/group", 0o644, group.as_bytes())?;
        put("etc/nsswitch.conf", 0o644, b"hosts: files dns\n")?;
        if let Some(authorities) = CA_BUNDLE_PATHS
            .iter()
            .find_map(|path| std::fs::read(path).ok())
        {
            put(CA_BUNDLE_TARGET, 0o644, &authorities)?;
        }

        for alias in aliases {
            let target = Path::new(target.trim_start_matches('/'));
            let link = target.with_file_name(alias);
            archive
                .append_link(
                    &mut header(EntryType::Symlink, 0o777),
                    link,
                    target.file_name().unwrap_or_default(),
                )
                .map_err(failed)?;
        }

        for (link, to) in links {
            let mut header = header(EntryType::Symlink, 0o777);
            archive
                .append_link(&mut header, link.trim_start_matches('/'), to)
                .map_err(failed)?;
        }

        let mut temporary = header(EntryType::Directory, 0o1777);
        archive
            .append_data(&mut temporary, "tmp/", std::io::empty())
            .map_err(failed)?;
        let tar = archive.into_inner().map_err(failed)?;
        let library_directories: Vec<String> = directories
            .iter()
            .filter(|directory| directory.as_path() != Path::new("/"))
            .map(|directory| directory.display().to_string())
            .collect();
        Ok(ProgramLayer {
            tar,
            library_path: library_directories.join(":"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layer_is_reproducible_and_self_contained() {
        let program = Path::new("/bin/true");
        let layer = program_layer(program, "/usr/local/bin/true", &["yes"], ("row", 1337)).unwrap();
        assert_eq!(
            layer,
            program_layer(program, "/usr/local/bin/true", &["yes"], ("row", 1337)).unwrap()
        );

        let names: Vec<String> = tar::Archive::new(layer.tar.as_slice())
            .entries()
            .unwrap()
            .map(|entry| entry.unwrap().path().unwrap().display().to_string())
            .collect();
        assert_eq!(names[0], "usr/local/bin/true");
        assert!(names.contains(&"etc/passwd".to_owned()), "{names:?}");
        if !trireme_testing::require_root() {
            return;
        }

        // Run the binary in a chroot that contains only the layer.
        let root = tempfile::tempdir().unwrap();
        tar::Archive::new(layer.tar.as_slice())
            .unpack(root.path())
            .unwrap();

        let status = std::process::Command::new("chroot")
            .arg(root.path())
            .arg("/usr/local/bin/yes")
            .env_clear()
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
            .env("LD_LIBRARY_PATH", &layer.library_path)
            .status()
            .unwrap();
        assert!(status.success());
    }
}
