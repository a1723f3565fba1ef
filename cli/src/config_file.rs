//! The configuration file and its drop-in directory. Their keys are the flags of `trireme server` and `trireme node`.
//!
//! The command line and the environment take precedence over the files.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use serde_yaml_ng::{Mapping, Value};

pub const VARIABLE: &str = "TRIREME_CONFIG_FILE";
const DEFAULT_PATH: &str = "/etc/trireme/config.yaml";
const ROLES: [&str; 2] = ["server", "node"];
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Adds `--config` to the commands that read the file.
pub fn add_flag(program: Command) -> Command {
    let flag = Arg::new("config").long("config").env(VARIABLE).global(true).value_name("FILE").value_parser(clap::value_parser!(PathBuf)).default_value(DEFAULT_PATH)
        .help("Configuration file, whose keys are named like the flags. The files in FILE.d override it");
    program.mut_subcommands(|command| match command.get_name() {
        "server" | "node" | "check" | "backup" => command.arg(flag.clone()),
        _ => command,
    })
}

fn flag<'a>(command: &'a Command, key: &str) -> Option<&'a Arg> {
    command
        .get_arguments()
        .find(|it| it.get_long() == Some(key) && key != "config")
}

/// The values of each key, for each role.
#[derive(Default)]
struct Settings([BTreeMap<String, Vec<String>>; 2]);

impl Settings {
    fn load(program: &Command, path: &Path) -> Result<Settings> {
        let directory = path.with_added_extension("d");
        let mut files: Vec<PathBuf> = match std::fs::read_dir(&directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            // The default directory configures root's services, not the commands of other users.
            Err(error) if error.kind() == ErrorKind::PermissionDenied && path == DEFAULT_PATH => {
                return Ok(Settings::default());
            }
            entries => entries
                .and_then(|all| all.map(|it| Ok(it?.path())).collect())
                .with_context(|| format!("failed to read {}", directory.display()))?,
        };
        files.retain(|it| {
            it.extension()
                .is_some_and(|it| it.eq_ignore_ascii_case("yaml") || it.eq_ignore_ascii_case("yml"))
                && !it
                    .file_name()
                    .unwrap_or_default()
                    .as_encoded_bytes()
                    .starts_with(b".")
        });
        files.sort();
        if path != DEFAULT_PATH || path.exists() {
            files.insert(0, path.to_owned());
        }

        let mut settings = Settings::default();
        for file in files {
            settings
                .add_file(program, &file)
                .with_context(|| format!("configuration file {}", file.display()))?;
        }
        Ok(settings)
    }

    fn add_file(&mut self, program: &Command, file: &Path) -> Result<()> {
        let mut text = String::new();
        std::fs::File::open(file)?
            .take(MAX_FILE_BYTES + 1)
            .read_to_string(&mut text)?;
        ensure!(
            text.len() as u64 <= MAX_FILE_BYTES,
            "the file exceeds 1 MiB"
        );
        let mapping = |value| match value {
            Value::Mapping(keys) => Ok(keys),
            Value::Null => Ok(Mapping::new()),
            _ => bail!("expected lines of the form `key: value`"),
        };
        let mut common = mapping(trireme_yaml::from_str_with_string_scalars(
            text.trim_start_matches('\u{feff}'),
        )?)?;
        let sections = ROLES.map(|role| (role, common.remove(role).unwrap_or_default()));
        self.add_keys(program, &ROLES, common)?;
        for (role, section) in sections {
            let keys = mapping(section).with_context(|| {
                format!("{role:?} is a section; to name a server's address, use \"join\"")
            })?;
            self.add_keys(program, &[role], keys)?;
        }
        Ok(())
    }

    fn add_keys(&mut self, program: &Command, roles: &[&str], keys: Mapping) -> Result<()> {
        for (name, value) in &keys {
            let name = name.as_str().context("a key is not a string")?;
            let key = name.trim_end_matches('+');
            let mut is_known = false;
            for (role, settings) in ROLES
                .iter()
                .zip(&mut self.0)
                .filter(|it| roles.contains(it.0))
            {
                let Some(flag) = program.find_subcommand(role).and_then(|it| flag(it, key)) else {
                    continue;
                };
                let list = settings.entry(key.to_owned()).or_default();
                if key == name {
                    list.clear();
                }
                list.extend(arguments(flag, key, value).with_context(|| format!("key {key:?}"))?);
                is_known = true;
            }
            ensure!(
                is_known,
                "unknown key {name:?}; the keys are the flags of `trireme {}`, without the leading dashes",
                roles.join("` and `trireme ")
            );
        }
        Ok(())
    }
}

/// Converts a key's value to command-line arguments.
fn arguments(flag: &Arg, key: &str, value: &Value) -> Result<Vec<String>> {
    let items = match value {
        Value::Null => return Ok(Vec::new()),
        Value::Sequence(items) => items,
        single => std::slice::from_ref(single),
    };
    let items: Vec<&str> = items
        .iter()
        .map(Value::as_str)
        .collect::<Option<_>>()
        .context("expected a value or a list of values")?;
    Ok(match flag.get_action() {
        ArgAction::SetTrue => match items.concat().to_lowercase().as_str() {
            "true" | "yes" | "on" => vec![format!("--{key}")],
            "false" | "no" | "off" => Vec::new(),
            _ => bail!("expected true or false"),
        },
        ArgAction::Append => items.iter().map(|it| format!("--{key}={it}")).collect(),
        _ => vec![format!("--{key}={}", items.join(","))],
    })
}

/// Returns the arguments that the files add to a parsed command line.
pub fn additional_arguments(program: &Command, matches: &ArgMatches) -> Result<Vec<OsString>> {
    let mut command = program;
    let mut given = matches;
    while let Some((name, inner)) = given.subcommand() {
        (command, given) = (
            command.find_subcommand(name).context("unknown command")?,
            inner,
        );
    }

    let Ok(Some(path)) = given.try_get_one::<PathBuf>("config") else {
        return Ok(Vec::new());
    };
    let load = || Settings::load(program, path).map(|it| it.0);
    let is_given = |flag: &Arg| {
        given
            .value_source(flag.get_id().as_str())
            .is_some_and(|it| it != ValueSource::DefaultValue)
    };
    let settings = match command.get_name() {
        "server" => std::mem::take(&mut load()?[0]),
        "node" => std::mem::take(&mut load()?[1]),
        "check" if given.get_flag("checks_cluster") => return Ok(Vec::new()),
        "check" => load()?
            .into_iter()
            .flatten()
            .filter(|it| it.0 != "data")
            .collect(),
        _ if flag(command, "s3").is_none_or(is_given) => load()?
            .into_iter()
            .flatten()
            .filter(|it| it.0.starts_with("s3-"))
            .collect(),
        // A local backup must work even if the file is broken.
        _ => {
            ensure!(
                !flag(command, "s3-bucket").is_some_and(is_given),
                "add --s3 to use the bucket"
            );
            return Ok(Vec::new());
        }
    };

    let excludes = |one: &Arg, other: &Arg| {
        one == other || command.get_arg_conflicts_with(one).contains(&other)
    };
    let applies = |flag: &Arg| {
        !command
            .get_arguments()
            .any(|other| is_given(other) && (excludes(flag, other) || excludes(other, flag)))
    };
    Ok(settings
        .into_iter()
        .filter(|it| flag(command, &it.0).is_some_and(applies))
        .flat_map(|it| it.1)
        .map(OsString::from)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn added(line: &str, main: &str, drop_in: &str) -> String {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("c");
        std::fs::create_dir(directory.path().join("c.d")).unwrap();
        for (name, text) in [
            ("c", main),
            ("c.d/1.yaml", drop_in),
            ("c.d/2.yaml.bak", "{"),
        ] {
            std::fs::write(directory.path().join(name), text).unwrap();
        }
        let matches = crate::command()
            .get_matches_from(format!("trireme {line} --config {}", path.display()).split(' '));
        match additional_arguments(&crate::command(), &matches) {
            Ok(list) => list.join(" ".as_ref()).into_string().unwrap(),
            Err(error) => format!("{error:#}"),
        }
    }

    #[test]
    fn flags_override_drop_ins_which_override_the_file() {
        let main = "\u{feff}node: {name: 007}\r\nname: a\r\nbootstrap: yes\r\ntls-san: [x]\r\ntoken: t\r\nmax-pods: 9\r\n";
        assert_eq!(
            added("server", main, "tls-san+: y\nname: b"),
            "--bootstrap --name=b --tls-san=x --tls-san=y --token=t"
        );
        assert_eq!(
            added(
                "server --join s --name c --token-file f",
                main,
                "tls-san: y"
            ),
            "--tls-san=y"
        );
        assert_eq!(
            added("node", main, "# empty"),
            "--max-pods=9 --name=007 --token=t"
        );
        assert_eq!(
            added("backup verify x --s3", main, "s3-bucket: b"),
            "--s3-bucket=b"
        );
        assert_eq!(added("backup verify x", "{", ""), "");
    }

    #[test]
    fn errors_name_the_file_and_the_key() {
        for (text, key) in [
            ("tls_san: x", "tls_san"),
            ("node: {bootstrap: true}", "bootstrap"),
            ("bootstrap: 2", "bootstrap"),
            ("label: {a: b}", "label"),
            ("server: https://a", "join"),
        ] {
            let error = added("server", "", text);
            assert!(error.contains("1.yaml") && error.contains(key), "{error}");
        }
    }
}
