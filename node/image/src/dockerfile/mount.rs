//! `RUN --mount`: the options of BuildKit's bind, cache, tmpfs, secret and ssh mounts.

use super::error::{ExpansionError, MountFlagError, MountOptionError};
use super::{flags, mode};

/// The `name=value` options of one `--mount` flag, with variables not yet expanded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MountFlag(Vec<(String, String)>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub(crate) enum MountType {
    #[default]
    Bind,
    Cache,
    Tmpfs,
    Secret,
    Ssh,
}

/// The behavior of a cache mount that another build is using.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub(crate) enum Sharing {
    #[default]
    Shared,
    Private,
    Locked,
}

/// A validated mount. A string is empty if its option is not set.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub(crate) struct Mount {
    pub kind: MountType,
    pub id: String,
    pub from: String,
    pub source: String,
    pub target: String,
    pub env: String,
    pub read_only: bool,
    pub required: bool,
    pub sharing: Sharing,
    pub size_bytes: Option<u64>,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

impl MountFlag {
    pub(super) fn parse(text: &str) -> Result<MountFlag, MountFlagError> {
        let option = |field: &str| {
            let (name, value) = field.split_once('=').unwrap_or((field, ""));
            (name.to_lowercase(), value.to_owned())
        };
        let flag = MountFlag(text.split(',').map(option).collect());
        if flag.source_image().is_some_and(|name| name.contains('$')) {
            return Err(MountFlagError::VariableInFrom);
        }
        // Report a mistake before the build starts, unless it depends on a variable.
        if !text.contains('$') {
            flag.resolve(&|value| Ok(value.to_owned()))?;
        }
        Ok(flag)
    }

    fn get(&self, name: &str) -> Option<&str> {
        let (_, value) = self.0.iter().rfind(|(key, _)| key == name)?;
        Some(value)
    }

    /// Returns the stage or image that the option `from` names.
    pub fn source_image(&self) -> Option<&str> {
        self.get("from")
    }

    /// Expands the variables in the options, validates them, and applies the defaults.
    pub fn resolve(
        &self,
        expand: &dyn Fn(&str) -> Result<String, ExpansionError>,
    ) -> Result<Mount, MountFlagError> {
        let type_name = expand(self.get("type").unwrap_or("bind"))?.to_lowercase();
        let resolve = || {
            let mut mount = Mount::of_type(&type_name)?;
            for (name, value) in &self.0 {
                mount.set(name, expand(value)?)?;
            }
            mount.with_defaults()
        };
        resolve().map_err(|cause| MountFlagError::InvalidOptions { type_name, cause })
    }
}

impl Mount {
    fn of_type(name: &str) -> Result<Mount, MountOptionError> {
        let (kind, read_only, mode) = match name {
            "bind" => (MountType::Bind, true, 0),
            "cache" => (MountType::Cache, false, 0o755),
            "tmpfs" => (MountType::Tmpfs, false, 0),
            "secret" => (MountType::Secret, true, 0o400),
            "ssh" => (MountType::Ssh, true, 0o600),
            _ => return Err(MountOptionError::UnknownType),
        };
        Ok(Mount {
            kind,
            read_only,
            mode,
            ..Mount::default()
        })
    }

    fn set(&mut self, name: &str, value: String) -> Result<(), MountOptionError> {
        use MountType::{Bind, Cache, Secret, Ssh, Tmpfs};
        let invalid = |expected| MountOptionError::InvalidValue {
            name: name.to_owned(),
            value: value.clone(),
            expected,
        };
        let number = || value.parse().map_err(|_| invalid("a number"));
        match (name, self.kind) {
            ("type", _) => {}
            ("id", _) | ("source" | "src", Secret) => self.id = value,
            ("target" | "dst" | "destination", _) => self.target = value,
            ("ro" | "readonly", _) => self.read_only = flags::boolean(name, &value)?,
            ("rw" | "readwrite", _) => self.read_only = !flags::boolean(name, &value)?,
            ("from", Bind | Cache) => self.from = value,
            ("source" | "src", Bind | Cache) => self.source = value,
            ("env", Secret) => self.env = value,
            ("required", Secret | Ssh) => self.required = flags::boolean(name, &value)?,
            ("uid", Cache | Secret | Ssh) => self.uid = number()?,
            ("gid", Cache | Secret | Ssh) => self.gid = number()?,
            ("mode", Cache | Secret | Ssh) => {
                self.mode = mode::octal(&value).ok_or_else(|| invalid("an octal mode"))?;
            }
            ("size", Tmpfs) => {
                let bytes = size_bytes(&value).ok_or_else(|| invalid("a size such as 64m"))?;
                self.size_bytes = (bytes > 0).then_some(bytes);
            }
            ("sharing", Cache) => {
                self.sharing = match value.to_lowercase().as_str() {
                    "shared" => Sharing::Shared,
                    "private" => Sharing::Private,
                    "locked" => Sharing::Locked,
                    _ => return Err(invalid("shared, private or locked")),
                };
            }
            _ => return Err(MountOptionError::UnknownOption(name.to_owned())),
        }
        Ok(())
    }

    fn with_defaults(mut self) -> Result<Mount, MountOptionError> {
        let base_name = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
        if self.id.is_empty() {
            self.id = match self.kind {
                MountType::Ssh => "default".to_owned(),
                MountType::Secret => base_name(&self.target),
                _ => self.target.trim_end_matches('/').to_owned(),
            };
        }
        match self.kind {
            MountType::Secret if self.id.is_empty() => {
                return Err(MountOptionError::MissingSecretId);
            }
            MountType::Secret if self.target.is_empty() && self.env.is_empty() => {
                self.target = format!("/run/secrets/{}", base_name(&self.id));
            }
            MountType::Secret | MountType::Ssh => {}
            _ if self.target.is_empty() => return Err(MountOptionError::MissingTarget),
            _ => {}
        }
        Ok(self)
    }
}

/// Parses a size such as `512`, `64m`, `1.5GB` or `2GiB`. As in Docker, all units are powers of 1,024.
fn size_bytes(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = text[number.len()..].to_lowercase();
    let prefix = unit
        .strip_suffix("ib")
        .or(unit.strip_suffix('b'))
        .unwrap_or(&unit);
    let power = ["", "k", "m", "g", "t"]
        .iter()
        .position(|known| *known == prefix)?;
    let number = number.parse::<f64>().ok().filter(|number| *number >= 0.0)?;
    Some((number * (1_u64 << (10 * power)) as f64) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(text: &str) -> Result<Mount, MountFlagError> {
        MountFlag::parse(text)?.resolve(&|value| Ok(value.replace("$UID", "7")))
    }

    #[test]
    fn options_have_the_defaults_of_buildkit() {
        for (short, full) in [
            ("dst=/a", "type=bind,target=/a,ro=true"),
            (
                "Target=/a,type=CACHE,uid=$UID",
                "type=cache,id=/a,target=/a,rw,sharing=shared,mode=0755,uid=7,gid=0",
            ),
            (
                "type=secret,id=a",
                "type=secret,target=/run/secrets/a,mode=400,required=false",
            ),
            ("type=ssh", "type=ssh,id=default,mode=600"),
            ("type=tmpfs,dst=a,size=1.5KiB", "type=tmpfs,dst=a,size=1536"),
        ] {
            assert_eq!(mount(short).unwrap(), mount(full).unwrap());
        }
        assert_eq!(mount("type=secret,id=a,env=A").unwrap().target, "");
    }

    #[test]
    fn errors_name_the_option() {
        for (text, message) in [
            ("type=volume,dst=a", "expected the type bind"),
            ("type=cache", "target is required"),
            ("type=secret,env=A", "id or target"),
            ("dst=a,sharing=locked", "no option \"sharing\""),
            ("type=cache,dst=a,uid=me", "uid=me: expected a number"),
            ("type=tmpfs,dst=a,size=1x", "size=1x"),
            ("dst=a,rw=maybe", "true or false"),
            ("dst=a,from=$A", "cannot contain a variable"),
        ] {
            let error = mount(text).unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
