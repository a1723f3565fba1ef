//! Loads a scenario file: parses it, fills in its defaults and validates it.

use serde_json::Value;
use trireme_model::schema;

use crate::error::Problem;
use crate::field::FieldError;
use crate::finding::StaticFindings;
use crate::location::{FIRST_LINE, line_of};
use crate::{
    InputError, Manifests, Profile, Scenario, Suppression, defaults, idle, inference, nodes,
    validation, wiring,
};

/// The choices of the command that loads a scenario.
#[derive(Clone, Copy, Default)]
pub struct LoadOptions {
    /// Takes precedence over the scenario's own profile.
    pub profile: Option<Profile>,
    /// True if the scenario also runs on a live cluster.
    pub is_live: bool,
}

impl Suppression {
    /// Parses a baseline file. `name` identifies the file in errors.
    pub fn parse_baseline(name: &str, bytes: &[u8]) -> Result<Vec<Suppression>, InputError> {
        let file = ScenarioFile::decode(name, bytes)?;
        let mut entries: Vec<Suppression> = file.parse()?;
        for entry in &mut entries {
            entry.is_generated = true;
        }
        Ok(entries)
    }
}

/// Sets the initial replicas of the autoscaled workloads: their minimum, or else the nearest number that is allowed.
fn apply_autoscalers(manifests: &mut Manifests, starts_at_minimum: bool) -> Result<(), InputError> {
    let mut scaled = Vec::new();
    for workload in manifests
        .workloads()
        .filter(|workload| manifests.autoscaler_of(workload).is_some())
    {
        let minimum = manifests.min_replicas(&workload);
        let replicas = if starts_at_minimum {
            minimum
        } else {
            minimum.max(workload.replicas())
        };
        let written = workload.written_replicas();
        scaled.push((workload.id, workload.object.clone(), written, replicas));
    }

    for (id, mut object, written, replicas) in scaled {
        if let Some(written) = written {
            manifests.written_replicas.insert(id, written);
        }
        object["spec"]["replicas"] = replicas.into();
        manifests.replace(object)?;
    }
    Ok(())
}

impl Scenario {
    /// Parses and validates a scenario, and fills in the sections that it omits. The scenario's nodes are added to
    /// `manifests`, unless those already have nodes. `name` identifies the file in errors.
    pub fn load(
        name: &str,
        bytes: &[u8],
        manifests: &mut Manifests,
        options: LoadOptions,
    ) -> Result<Scenario, InputError> {
        let file = ScenarioFile::decode(name, bytes)?;
        let mut scenario: Scenario = file.parse()?;
        let written = file.parse_json()?;

        validation::validate_nodes(&scenario.nodes).map_err(|error| file.field_error(error))?;
        let in_file = written.get("profile").map(|_| scenario.profile);
        let profile = options.profile.or(in_file).or(manifests.snapshot_of);
        scenario.profile = profile.unwrap_or_default();
        scenario.mode.targets_trireme = profile == Some(Profile::Trireme);

        let isolates_faults = !options.is_live && defaults::can_isolate_faults(&scenario, &written);
        if options.is_live {
            manifests.entry_points.clear();
        }
        if manifests.snapshot_of.is_none() {
            apply_autoscalers(
                manifests,
                isolates_faults && written["expectations"].is_null(),
            )?;
        }

        let mut findings = StaticFindings::default();
        scenario.add_nodes(manifests, &mut findings)?;
        wiring::add_stand_ins(manifests, &mut findings)?;
        inference::fill(
            &mut scenario,
            &written["applications"],
            manifests,
            &mut findings,
        );
        defaults::fill(
            &mut scenario,
            &written,
            manifests,
            isolates_faults,
            &mut findings,
        );
        validation::validate(&scenario, manifests).map_err(|error| file.field_error(error))?;

        wiring::check(manifests, &scenario, &mut findings);
        manifests.findings.0.extend(findings.0);
        scenario.mode.idle_latency = idle::max_latency(&scenario, manifests);
        Ok(scenario)
    }

    fn add_nodes(
        &self,
        manifests: &mut Manifests,
        findings: &mut StaticFindings,
    ) -> Result<(), InputError> {
        if manifests.nodes().next().is_some() {
            if !self.nodes.is_empty() {
                let note = "The cluster's own nodes replace those of the scenario.";
                manifests.notes.insert(note.into());
            }
            return Ok(());
        }

        let nodes = if self.nodes.is_empty() {
            nodes::requirements::default_nodes(manifests, findings)
        } else {
            nodes::node_objects(&self.nodes)
        };
        for node in nodes {
            manifests.add_stand_in(node)?;
        }
        Ok(())
    }
}

struct ScenarioFile<'a> {
    name: &'a str,
    /// The content after decoding from UTF-8 or UTF-16.
    text: String,
}

impl<'a> ScenarioFile<'a> {
    fn decode(name: &'a str, bytes: &[u8]) -> Result<Self, InputError> {
        let text = schema::decode_text(bytes).map_err(|error| {
            InputError::new(
                format!("{name}:{FIRST_LINE}"),
                Problem::Malformed(error.message),
            )
        })?;
        let text = text.into();
        Ok(ScenarioFile { name, text })
    }

    fn parse<T: serde::de::DeserializeOwned>(&self) -> Result<T, InputError> {
        trireme_yaml::from_str(&self.text).map_err(|error| {
            let line = error
                .location()
                .map_or(FIRST_LINE, |location| location.line());
            let message = without_position(&error.to_string()).to_owned();
            self.error(line, Problem::Malformed(message))
        })
    }

    /// Returns the file as JSON, which shows the sections that it omits. Rejects duplicate keys.
    fn parse_json(&self) -> Result<Value, InputError> {
        let (written, duplicates) = schema::parse_yaml(self.text.as_bytes())
            .map_err(|error| self.error(FIRST_LINE, Problem::Malformed(error.message)))?;

        if let Some(warning) = duplicates.into_iter().next() {
            // The warning reads `duplicate field "PATH"`.
            let path = warning.split('"').nth(1).unwrap_or_default();
            let line = line_of(&self.text, path);
            return Err(self.error(line, Problem::Malformed(warning)));
        }
        if !written.is_object() {
            return Err(self.error(FIRST_LINE, Problem::EmptyScenario));
        }
        Ok(written)
    }

    fn field_error(&self, error: FieldError) -> InputError {
        let line = line_of(&self.text, &error.path);
        self.error(line, Problem::InvalidField(error))
    }

    fn error(&self, line: usize, problem: Problem) -> InputError {
        InputError::new(format!("{}:{line}", self.name), problem)
    }
}

/// Removes the position that the YAML library appends to a message. An [`InputError`] starts with the line instead.
fn without_position(message: &str) -> &str {
    match message.rsplit_once(" at line ") {
        Some((description, _position)) => description,
        None => message,
    }
}
