//! The image under construction: the layers and config produced by the instructions so far.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::error::ConfigError;
use crate::config::architecture;
use crate::dockerfile::error::ExpansionError;
use crate::dockerfile::{Command, InstructionKind};
use crate::manifest::Descriptor;

/// The default shell for shell-form commands, unless `SHELL` overrides it.
const SHELL: [&str; 2] = ["/bin/sh", "-c"];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layer {
    /// Digest of the uncompressed tar archive.
    pub diff_id: String,
    /// Descriptor of the compressed blob.
    pub packed: Descriptor,
    /// The newest file modification time in the layer, in Unix seconds.
    pub newest_s: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct Draft {
    /// The OCI image config. Unknown fields of the base image are preserved.
    image_config: Map<String, Value>,
    pub layers: Vec<Layer>,
    /// Number of layers inherited from the base image.
    base_layers: usize,
    /// True if this stage has set `CMD`. A later `ENTRYPOINT` instruction resets `CMD` only if `CMD` was inherited
    /// from the base image.
    has_own_command: bool,
}

impl Draft {
    pub fn scratch() -> Self {
        let mut document = Map::new();
        document.insert("architecture".into(), architecture().into());
        document.insert("os".into(), "linux".into());
        Draft {
            image_config: document,
            layers: Vec::new(),
            base_layers: 0,
            has_own_command: false,
        }
    }

    /// Starts an image under construction (a draft) from the config and layers of a base image.
    pub fn from_base(config: &[u8], layers: Vec<Layer>) -> Result<Self, ConfigError> {
        let document: Map<String, Value> =
            serde_json::from_slice(config).map_err(ConfigError::InvalidBase)?;
        let mut draft = Draft {
            image_config: document,
            base_layers: layers.len(),
            layers,
            has_own_command: false,
        };
        // Discard the base image's history if the number of history entries that created a layer differs from the
        // number of layers. The entries would otherwise describe the wrong layers.
        let history_layers = draft
            .history()
            .iter()
            .filter(|entry| entry["empty_layer"] != true)
            .count();
        if history_layers != draft.layers.len() {
            let missing = vec![json!({}); draft.layers.len()];
            *draft.history() = missing;
        }
        Ok(draft)
    }

    /// Starts a new stage on this image. Returns the image's `ONBUILD` triggers, which later images do not inherit.
    pub fn begin_stage(&mut self) -> Vec<String> {
        self.has_own_command = false;
        let triggers = self.list("OnBuild");
        if !triggers.is_empty() {
            self.config().remove("OnBuild");
        }
        triggers
    }

    fn history(&mut self) -> &mut Vec<Value> {
        array(&mut self.image_config, "history")
    }

    fn config(&mut self) -> &mut Map<String, Value> {
        object(&mut self.image_config, "config")
    }

    fn value(&self, name: &str) -> &Value {
        let config = self.image_config.get("config");
        config
            .and_then(|config| config.get(name))
            .unwrap_or(&Value::Null)
    }

    fn list(&self, name: &str) -> Vec<String> {
        let words = self.value(name).as_array().into_iter().flatten();
        words
            .filter_map(|word| Some(word.as_str()?.to_owned()))
            .collect()
    }

    pub fn environment(&self) -> BTreeMap<String, String> {
        let pairs = self.list("Env");
        let pairs = pairs.iter().filter_map(|pair| pair.split_once('='));
        pairs
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }

    pub fn user(&self) -> &str {
        self.value("User").as_str().unwrap_or_default()
    }

    pub fn working_dir(&self) -> &str {
        match self.value("WorkingDir").as_str() {
            Some(path) if !path.is_empty() => path,
            _ => "/",
        }
    }

    pub fn set_working_dir(&mut self, path: &str) {
        self.config().insert("WorkingDir".into(), path.into());
    }

    /// Returns a command's argv, wrapping a shell-form command in the current shell.
    pub fn command(&self, command: &Command) -> Vec<String> {
        match command {
            Command::Exec(list) => list.clone(),
            Command::Shell(text) => {
                let mut words = self.list("Shell");
                if words.is_empty() {
                    words = SHELL.map(str::to_owned).into();
                }
                words.push(text.clone());
                words
            }
        }
    }

    /// Records a Dockerfile instruction in the image's history. If the instruction produced a layer, appends that layer
    /// to the image.
    pub fn record(&mut self, text: &str, layer: Option<Layer>) {
        let mut entry = json!({"created_by": text});
        if layer.is_none() {
            entry["empty_layer"] = true.into();
        }
        self.history().push(entry);
        self.layers.extend(layer);
    }

    /// Applies an instruction that only changes the image config. `expand` substitutes the variables that were defined
    /// before the instruction.
    pub fn configure(
        &mut self,
        kind: &InstructionKind,
        expand: &dyn Fn(&str) -> Result<String, ExpansionError>,
    ) -> Result<(), ConfigError> {
        match kind {
            InstructionKind::Env(pairs) => {
                for (name, value) in pairs {
                    let name = expand(name)?;
                    let value = expand(value)?;
                    if name.is_empty() || name.contains('=') {
                        return Err(ConfigError::InvalidVariableName(name));
                    }
                    let mut list = self.list("Env");
                    let prefix = format!("{name}=");
                    let entry = format!("{prefix}{value}");
                    match list
                        .iter_mut()
                        .find(|variable| variable.starts_with(&prefix))
                    {
                        Some(old) => *old = entry,
                        None => list.push(entry),
                    }
                    self.config().insert("Env".into(), list.into());
                }
            }
            InstructionKind::Label(pairs) => {
                for (name, value) in pairs {
                    let name = expand(name)?;
                    let value = expand(value)?;
                    object(self.config(), "Labels").insert(name, value.into());
                }
            }
            InstructionKind::User(text) => {
                let user = expand(text)?;
                if user.is_empty() {
                    return Err(ConfigError::EmptyArgument(text.clone()));
                }
                self.config().insert("User".into(), user.into());
            }
            InstructionKind::StopSignal(text) => {
                let signal = expand(text)?;
                let is_name = |name: &str| {
                    name.chars().all(|character| {
                        character.is_ascii_alphanumeric() || "+-".contains(character)
                    })
                };
                let is_number = signal
                    .parse::<u8>()
                    .is_ok_and(|number| (1..=64).contains(&number));
                let name = signal.strip_prefix("SIG").filter(|name| name.len() > 1);
                if !is_number && !name.is_some_and(is_name) {
                    return Err(ConfigError::InvalidSignal(signal));
                }
                self.config().insert("StopSignal".into(), signal.into());
            }
            InstructionKind::Expose(words) => {
                for word in words {
                    for word in expand(word)?.split_whitespace() {
                        for port in ports(word)? {
                            object(self.config(), "ExposedPorts").insert(port, json!({}));
                        }
                    }
                }
            }
            InstructionKind::Volume(words) => {
                for word in words {
                    let path = expand(word)?;
                    if path.is_empty() {
                        return Err(ConfigError::EmptyArgument(word.clone()));
                    }
                    object(self.config(), "Volumes").insert(path, json!({}));
                }
            }
            InstructionKind::Cmd(command) => {
                let words = self.command(command);
                self.config().insert("Cmd".into(), words.into());
                self.has_own_command = true;
            }
            InstructionKind::EntryPoint(command) => {
                let words = self.command(command);
                self.config().insert("Entrypoint".into(), words.into());
                if !self.has_own_command {
                    self.config().remove("Cmd");
                }
            }
            InstructionKind::Shell(words) => {
                self.config().insert("Shell".into(), words.clone().into());
            }
            InstructionKind::HealthCheck(None) => {
                self.config()
                    .insert("Healthcheck".into(), json!({"Test": ["NONE"]}));
            }
            InstructionKind::HealthCheck(Some(health)) => {
                let mut test = vec!["CMD".to_owned()];
                match &health.command {
                    Command::Exec(words) => test.extend(words.clone()),
                    Command::Shell(text) => test = vec!["CMD-SHELL".to_owned(), text.clone()],
                }
                let mut check = json!({"Test": test});
                for (name, time_ns) in &health.times_ns {
                    check[*name] = (*time_ns).into();
                }
                if let Some(retries) = health.retries {
                    check["Retries"] = retries.into();
                }
                self.config().insert("Healthcheck".into(), check);
            }
            InstructionKind::OnBuild(trigger) => {
                array(self.config(), "OnBuild").push(trigger.as_str().into());
            }
            InstructionKind::Maintainer(name) => {
                self.image_config
                    .insert("author".into(), name.as_str().into());
            }
            // These Dockerfile instructions do more than change the image config, so `StageBuilder` handles them.
            InstructionKind::From { .. }
            | InstructionKind::Arg(_)
            | InstructionKind::WorkDir(_)
            | InstructionKind::Run(_)
            | InstructionKind::Copy(_) => {}
        }
        Ok(())
    }

    /// Serializes the image config. The image's creation time is set to the modification time of the newest added file,
    /// so that builds are reproducible.
    pub fn finish(mut self) -> Vec<u8> {
        let newest = self.layers[self.base_layers..]
            .iter()
            .map(|layer| layer.newest_s)
            .max();
        let newest = newest.and_then(|seconds| i64::try_from(seconds).ok());
        if let Some(time) = newest.and_then(|seconds| jiff::Timestamp::from_second(seconds).ok()) {
            self.image_config
                .insert("created".into(), time.to_string().into());
        }
        let diff_ids: Vec<&String> = self.layers.iter().map(|layer| &layer.diff_id).collect();
        let rootfs = json!({"type": "layers", "diff_ids": diff_ids});
        self.image_config.insert("rootfs".into(), rootfs);
        Value::Object(self.image_config).to_string().into_bytes()
    }
}

/// Returns the JSON object at `name`, creating it if it is missing or has another type.
fn object<'a>(map: &'a mut Map<String, Value>, name: &str) -> &'a mut Map<String, Value> {
    let value = map.entry(name).or_insert_with(|| json!({}));
    if !value.is_object() {
        *value = json!({});
    }
    match value {
        Value::Object(map) => map,
        _ => unreachable!("the value was just set to an object"),
    }
}

fn array<'a>(map: &'a mut Map<String, Value>, name: &str) -> &'a mut Vec<Value> {
    let value = map.entry(name).or_insert_with(|| json!([]));
    if !value.is_array() {
        *value = json!([]);
    }
    match value {
        Value::Array(list) => list,
        _ => unreachable!("the value was just set to an array"),
    }
}

/// Parses an `EXPOSE` argument such as `80`, `53/udp` or `8000-8010` into `port/protocol` entries.
fn ports(word: &str) -> Result<Vec<String>, ConfigError> {
    let (range, protocol) = word.split_once('/').unwrap_or((word, "tcp"));
    // As in Docker, the host's part of `8080:80` has no effect.
    let range = range.rsplit(':').next().unwrap_or(range);
    let protocol = protocol.to_lowercase();
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let number = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0);
    match (number(first), number(last)) {
        (Some(first), Some(last))
            if first <= last && matches!(protocol.as_str(), "tcp" | "udp" | "sctp") =>
        {
            Ok((first..=last)
                .map(|port| format!("{port}/{protocol}"))
                .collect())
        }
        _ => Err(ConfigError::InvalidPort(word.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configured(base: &str, dockerfile: &str) -> Result<Value, ConfigError> {
        let mut draft = Draft::from_base(base.as_bytes(), Vec::new())?;
        let text = format!("FROM a\n{dockerfile}");
        let file = crate::dockerfile::parse(text.as_bytes()).expect("valid syntax");
        for instruction in &file.instructions[1..] {
            let known = draft.environment();
            let expand = |word: &str| {
                crate::dockerfile::words::expand(word, '\\', &|name| known.get(name).cloned())
            };
            draft.configure(&instruction.kind, &expand)?;
            draft.record(&instruction.text, None);
        }
        Ok(serde_json::from_slice(&draft.finish()).expect("valid JSON"))
    }

    #[test]
    fn image_config_matches_docker() {
        let built = configured(
            r#"{"architecture":"amd64","config":{"Cmd":["bash"],"Env":["PATH=/bin","A=1"]},"variant":"v8"}"#,
            "ENV A=2 B=\"$A $PATH\"\nLABEL who=me why=\"a b\"\nEXPOSE 8080:80 53/udp 90-91\nVOLUME /data\nUSER web\n\
             STOPSIGNAL SIGQUIT\nENTRYPOINT [\"/run\"]\nHEALTHCHECK --interval=1m30s CMD check it\nSHELL [\"/bin/bash\", \
             \"-c\"]",
        );
        assert_eq!(
            built.expect("valid Dockerfile")["config"],
            json!({
                "Env": ["PATH=/bin", "A=2", "B=1 /bin"],
                "Labels": {"who": "me", "why": "a b"},
                "ExposedPorts": {"80/tcp": {}, "53/udp": {}, "90/tcp": {}, "91/tcp": {}},
                "Volumes": {"/data": {}},
                "User": "web",
                "StopSignal": "SIGQUIT",
                "Entrypoint": ["/run"],
                "Healthcheck": {"Test": ["CMD-SHELL", "check it"], "Interval": 90_000_000_000_i64},
                "Shell": ["/bin/bash", "-c"],
            })
        );

        let built = configured("{}", "CMD a $B\nENTRYPOINT b").expect("valid Dockerfile");
        assert_eq!(
            built["config"],
            json!({"Cmd": ["/bin/sh", "-c", "a $B"], "Entrypoint": ["/bin/sh", "-c", "b"]})
        );
        assert_eq!(
            built["history"][0],
            json!({"created_by": "CMD a $B", "empty_layer": true})
        );
    }

    #[test]
    fn invalid_values_are_rejected() {
        for (line, words) in [
            ("ENV $UNSET=a", "invalid variable name"),
            ("EXPOSE 99999", "invalid port"),
            ("STOPSIGNAL NEVER", "SIGTERM"),
            ("USER $NOBODY", "is empty"),
        ] {
            let error = configured("{}", line).expect_err(line).to_string();
            assert!(error.contains(words), "{error}");
        }
    }
}
