//! The configuration file and its drop-in directory. Their keys are the flags of `trireme server` and `trireme node`.
//!
//! The command line and the environment take precedence over the files.

mod duplicates;
mod encoding;
mod k3s;
mod unsupported;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use trireme_yaml::strings::{Mapping, Value};

pub use unsupported::explain_unknown_flag;

/// The data directories of a server and of a node, unless the key `data` names others.
pub const SERVER_DIRECTORY: &str = "/var/lib/trireme/server";
pub const NODE_DIRECTORY: &str = "/var/lib/trireme/node";
pub const VARIABLE: &str = "TRIREME_CONFIG_FILE";
const DEFAULT_PATH: &str = "/etc/trireme/config.yaml";
const MAX_FILE_BYTES: u64 = 1 << 20;
/// Flags that can be combined, although either one on the command line overrides the other in a file.
const ALTERNATIVE_FLAGS: [&str; 2] = ["bootstrap", "join"];

/// Adds `--config` to the commands that read the file.
pub fn add_flag(program: Command) -> Command {
    let flag = Arg::new("config")
        .long("config")
        .env(VARIABLE)
        .global(true)
        .value_name("FILE")
        .value_parser(clap::value_parser!(PathBuf))
        .default_value(DEFAULT_PATH)
        .help("Configuration file, whose keys are named like the flags. The files in FILE.d override it");

    program.mut_subcommands(|command| match command.get_name() {
        "server" | "node" | "check" | "backup" => command.arg(flag.clone()),
        _ => command,
    })
}

/// Returns the arguments that the files add to a parsed command line.
pub fn additional_arguments(program: &Command, matches: &ArgMatches) -> Result<Vec<OsString>> {
    let invocation = Invocation::innermost(program, matches)?;
    let path = invocation.matches.try_get_one::<PathBuf>("config");
    let path = path.ok().flatten();
    let mut arguments = match path {
        Some(path) => flag_arguments(program, &invocation, path)?,
        None => Vec::new(),
    };

    if let Some(role) = invocation.role_of_default_directory()
        && !matches!(matches.subcommand_name(), Some("server" | "node"))
        && let Some(directory) = data_directory(program, role, path)
    {
        arguments.extend(["--data".into(), directory.into()]);
    }
    Ok(arguments)
}

/// Returns the data directory of the server on this machine.
pub fn server_directory() -> PathBuf {
    let configured = data_directory(&crate::command(), Role::Server, None);
    configured.unwrap_or_else(|| SERVER_DIRECTORY.into())
}

/// Returns the key `data` of a role. Commands that repair a machine must work even if the file is broken.
fn data_directory(program: &Command, role: Role, path: Option<&PathBuf>) -> Option<PathBuf> {
    let default = || std::env::var_os(VARIABLE).map_or(DEFAULT_PATH.into(), PathBuf::from);
    let settings = Settings::load(program, &path.cloned().unwrap_or_else(default));
    let settings = settings.inspect_err(|error| {
        eprintln!("warning: assuming the default data directory: {error:#}");
    });

    let mut keys = settings.ok()?.of_role(role).into_iter();
    let (_, arguments) = keys.find(|(key, _)| key == "data")?;
    Some(arguments.last()?.strip_prefix("--data=")?.into())
}

/// Returns the arguments for a command that has the flag `--config`.
fn flag_arguments(
    program: &Command,
    invocation: &Invocation,
    path: &Path,
) -> Result<Vec<OsString>> {
    let load = || Settings::load(program, path);
    let arguments_by_key = match invocation.command.get_name() {
        "server" => load()?.of_role(Role::Server),
        "node" => load()?.of_role(Role::Node),
        "check" if invocation.matches.get_flag("checks_cluster") => return Ok(Vec::new()),
        "check" => load()?.of_both_roles(|key| key != "data"),
        // The remaining commands are those of `trireme backup`.
        _ if invocation.uses_bucket() => load()?.of_both_roles(|key| key.starts_with("s3-")),
        // A local backup must work even if the file is broken.
        _ => {
            ensure!(
                !invocation.sets_key("s3-bucket"),
                "add --s3 to use the bucket"
            );
            return Ok(Vec::new());
        }
    };

    Ok(arguments_by_key
        .into_iter()
        .filter(|(key, _)| invocation.accepts_key(key))
        .flat_map(|(_, arguments)| arguments)
        .map(OsString::from)
        .collect())
}

/// The subcommand that the user runs, with the flags from the command line and the environment.
struct Invocation<'a> {
    command: &'a Command,
    matches: &'a ArgMatches,
}

impl<'a> Invocation<'a> {
    fn innermost(mut command: &'a Command, mut matches: &'a ArgMatches) -> Result<Self> {
        while let Some((name, inner_matches)) = matches.subcommand() {
            command = command.find_subcommand(name).context("unknown command")?;
            matches = inner_matches;
        }
        Ok(Invocation { command, matches })
    }

    /// Returns true if the command line or the environment sets `flag`.
    fn sets(&self, flag: &Arg) -> bool {
        let source = self.matches.value_source(flag.get_id().as_str());
        source.is_some_and(|source| source != ValueSource::DefaultValue)
    }

    fn sets_key(&self, key: &str) -> bool {
        find_flag(self.command, key).is_some_and(|flag| self.sets(flag))
    }

    /// Returns the role whose default data directory the command would use.
    fn role_of_default_directory(&self) -> Option<Role> {
        let directory = self.matches.try_get_one::<PathBuf>("data").ok()??;
        if self.matches.value_source("data") != Some(ValueSource::DefaultValue) {
            return None;
        }
        match directory.to_str()? {
            SERVER_DIRECTORY => Some(Role::Server),
            NODE_DIRECTORY => Some(Role::Node),
            _ => None,
        }
    }

    /// Returns true if a backup command uses the S3 bucket. A command without the flag `--s3` always does.
    fn uses_bucket(&self) -> bool {
        find_flag(self.command, "s3").is_none_or(|flag| self.sets(flag))
    }

    /// Returns true if the command has the flag for `key`, and neither that flag nor a conflicting one is already set.
    fn accepts_key(&self, key: &str) -> bool {
        let Some(flag) = find_flag(self.command, key) else {
            return false;
        };
        let mut set_flags = self
            .command
            .get_arguments()
            .filter(|other| self.sets(other));
        !set_flags.any(|other| other == flag || self.are_conflicting(flag, other))
    }

    fn are_conflicting(&self, one: &Arg, other: &Arg) -> bool {
        let names = [one, other].map(|flag| flag.get_long().unwrap_or_default());
        let are_alternatives = ALTERNATIVE_FLAGS.iter().all(|name| names.contains(name));
        are_alternatives
            || self.command.get_arg_conflicts_with(one).contains(&other)
            || self.command.get_arg_conflicts_with(other).contains(&one)
    }
}

/// Returns the flag that a key of the file stands for.
fn find_flag<'a>(command: &'a Command, key: &str) -> Option<&'a Arg> {
    if ["config", crate::maintenance::CHECK_FLAG].contains(&key) {
        return None;
    }
    command
        .get_arguments()
        .find(|flag| flag.get_long() == Some(key))
}

/// A daemon that the file configures.
#[derive(Clone, Copy)]
enum Role {
    Server,
    Node,
}

impl Role {
    const ALL: [Role; 2] = [Role::Server, Role::Node];

    /// Returns the name of the role's command, which is also that of its section in the file.
    fn name(self) -> &'static str {
        match self {
            Role::Server => "server",
            Role::Node => "node",
        }
    }
}

/// The command-line arguments that each key stands for, in the order of the keys.
type KeyArguments = Vec<(String, Vec<String>)>;

/// The merged content of the file and its drop-ins.
#[derive(Default)]
struct Settings {
    server: BTreeMap<String, Vec<String>>,
    node: BTreeMap<String, Vec<String>>,
}

impl Settings {
    fn load(program: &Command, path: &Path) -> Result<Settings> {
        let directory = path.with_added_extension("d");
        let mut files = match list_drop_ins(&directory) {
            Ok(files) => files,
            // The default directory configures root's services, not the commands of other users.
            Err(error) if error.kind() == ErrorKind::PermissionDenied && path == DEFAULT_PATH => {
                return Ok(Settings::default());
            }
            Err(error) => {
                return Err(error).context(format!("failed to read {}", directory.display()));
            }
        };
        // Only the default file is optional.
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

    fn of_role(self, role: Role) -> KeyArguments {
        match role {
            Role::Server => self.server.into_iter().collect(),
            Role::Node => self.node.into_iter().collect(),
        }
    }

    /// Returns the selected keys of the server, followed by those of the node.
    fn of_both_roles(self, is_selected: fn(&str) -> bool) -> KeyArguments {
        let both = self.server.into_iter().chain(self.node);
        both.filter(|(key, _)| is_selected(key)).collect()
    }

    /// Adds a file's top-level keys to both roles, and then the keys in each role's own section.
    fn add_file(&mut self, program: &Command, file: &Path) -> Result<()> {
        let text = read_text(file)?;
        let mut top_level = into_mapping(parse_yaml(&text)?)?;
        if top_level.get("kind").and_then(Value::as_str) == Some("KubeletConfiguration") {
            bail!("{}", unsupported::KUBELET_CONFIGURATION);
        }

        let sections = Role::ALL.map(|role| (role, top_level.swap_remove(role.name())));
        self.add_keys(program, &Role::ALL, &top_level)?;

        for (role, section) in sections {
            let keys = into_mapping(section.unwrap_or_default()).with_context(|| {
                let name = role.name();
                format!("{name:?} is a section; to name a server's address, use \"join\"")
            })?;
            self.add_keys(program, &[role], &keys)?;
        }

        for key in duplicates::find(&text) {
            let file = file.display();
            eprintln!("warning: {file} repeats the key {key:?}; only its last value is used");
        }
        Ok(())
    }

    fn add_keys(&mut self, program: &Command, roles: &[Role], keys: &Mapping) -> Result<()> {
        for (name, value) in keys {
            self.add_key(program, roles, name, value)?;
        }
        Ok(())
    }

    /// Sets a key for those of `roles` that have its flag. A `name` that ends with `+` appends to the earlier values.
    fn add_key(
        &mut self,
        program: &Command,
        roles: &[Role],
        name: &str,
        value: &Value,
    ) -> Result<()> {
        let key = name.trim_end_matches('+');
        let appends = key != name;

        let mut is_known = false;
        for role in roles {
            let command = program.find_subcommand(role.name());
            let Some(flag) = command.and_then(|command| find_flag(command, key)) else {
                continue;
            };
            is_known = true;

            let added = to_arguments(flag, key, value).with_context(|| format!("key {key:?}"))?;
            let settings = match role {
                Role::Server => &mut self.server,
                Role::Node => &mut self.node,
            };
            let arguments = settings.entry(key.to_owned()).or_default();
            if !appends {
                arguments.clear();
            }
            arguments.extend(added);
        }

        if is_known {
            return Ok(());
        }

        if let Some(advice) = unsupported::advice_for(key) {
            bail!("key {name:?} is not supported: {advice}");
        }
        if let Some(advice) = k3s::advice_for(key) {
            bail!("unknown key {name:?}, which is a key of k3s; {advice}");
        }
        // Without a space after the colon, the value becomes part of the key, and it may be a secret.
        if let Some((key, _value)) = name.split_once([':', '=', ' ']) {
            bail!("key {key:?}: expected a colon and a space before the value");
        }
        let commands: Vec<_> = roles.iter().map(|role| role.name()).collect();
        bail!(
            "unknown key {name:?}; the keys are the flags of `trireme {}`, without the leading dashes",
            commands.join("` and `trireme ")
        )
    }
}

/// Returns the drop-in files in `directory`, sorted by name. A directory that does not exist has none.
fn list_drop_ins(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut files = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if is_drop_in(&path) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

/// Returns true for a YAML file that is not hidden.
fn is_drop_in(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    let is_yaml = extension.eq_ignore_ascii_case("yaml") || extension.eq_ignore_ascii_case("yml");

    let name = path.file_name().unwrap_or_default();
    let is_hidden = name.as_encoded_bytes().starts_with(b".");
    is_yaml && !is_hidden
}

fn read_text(file: &Path) -> Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open(file)?
        .take(MAX_FILE_BYTES + 1)
        .read_to_end(&mut bytes)?;
    ensure!(
        bytes.len() as u64 <= MAX_FILE_BYTES,
        "the file exceeds 1 MiB"
    );
    encoding::decode(&bytes)
}

/// Scalars stay strings, so that a value such as `007` reaches its flag unchanged.
fn parse_yaml(text: &str) -> Result<Value> {
    // The file can contain a token and the keys of a bucket.
    trireme_yaml::strings::parse(text)
        .map_err(|error| anyhow::anyhow!(trireme_secret::redact_parse_error(&error)))
}

fn into_mapping(value: Value) -> Result<Mapping> {
    match value {
        Value::Mapping(keys) => Ok(keys),
        Value::Null => Ok(Mapping::new()),
        _ => bail!("expected lines of the form `key: value`"),
    }
}

/// Converts a key's value to command-line arguments.
fn to_arguments(flag: &Arg, key: &str, value: &Value) -> Result<Vec<String>> {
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

    let arguments = match flag.get_action() {
        ArgAction::SetTrue => match items.concat().to_lowercase().as_str() {
            "true" | "yes" | "on" => vec![format!("--{key}")],
            "false" | "no" | "off" => Vec::new(),
            _ => bail!("expected true or false"),
        },
        ArgAction::Append => items.iter().map(|item| format!("--{key}={item}")).collect(),
        _ => vec![format!("--{key}={}", items.join(","))],
    };
    Ok(arguments)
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
    fn a_restore_uses_the_data_directory_of_the_server() {
        let main = "server: {data: /srv/server}\nnode: {data: /srv/node}";
        assert_eq!(
            added("backup restore x --address 192.0.2.1", main, ""),
            "--data /srv/server"
        );
        assert_eq!(
            added(
                "backup restore x --address 192.0.2.1 --data /other",
                main,
                ""
            ),
            ""
        );
    }

    #[test]
    fn errors_name_the_file_and_the_key() {
        for (text, key) in [
            ("tls_san: x", "tls_san"),
            ("node: {bootstrap: true}", "bootstrap"),
            ("bootstrap: 2", "bootstrap"),
            ("label: {a: b}", "label"),
            ("server: https://a", "join"),
            ("node-ip: 192.0.2.1", "use \"address\""),
            ("kubelet-arg+: [a=b]", "part of the node agent"),
            ("node: {memorySwap: {swapBehavior: LimitedSwap}}", "NoSwap"),
            ("imageMaximumGCAge: 1h", "free disk space"),
            ("crashLoopBackOff: {}", "300 s"),
            ("shutdownGracePeriodByPodPriority: []", "critical pods"),
            ("tracing: {}", "no spans"),
            (
                "maxPods: 9\nkind: KubeletConfiguration",
                "reads no KubeletConfiguration",
            ),
            ("{token:secret}", "key \"token\": expected"),
        ] {
            let error = added("server", "", text);
            assert!(error.contains("1.yaml") && error.contains(key), "{error}");
        }
    }
}
