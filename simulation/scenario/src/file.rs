//! Loads a scenario file: parses it, fills in its defaults and validates it.

use serde_json::Value;
use trireme_model::schema;

use crate::error::Problem;
use crate::field::FieldError;
use crate::location::{FIRST_LINE, line_of};
use crate::{InputError, Manifests, Scenario, defaults, nodes, validation};

impl Scenario {
    /// Parses and validates a scenario, and fills in the sections that it omits. The scenario's nodes are added to
    /// `manifests`, unless those already have nodes. `name` identifies the file in errors.
    pub fn load(
        name: &str,
        bytes: &[u8],
        manifests: &mut Manifests,
    ) -> Result<Scenario, InputError> {
        let text = schema::decode_text(bytes).map_err(|error| {
            InputError::new(
                format!("{name}:{FIRST_LINE}"),
                Problem::Malformed(error.message),
            )
        })?;
        let file = ScenarioFile {
            name,
            bytes,
            text: &text,
        };
        let mut scenario = file.parse_scenario()?;
        let written = file.parse_json()?;

        validation::validate_nodes(&scenario.nodes).map_err(|error| file.field_error(error))?;
        scenario.add_nodes(name, manifests)?;

        defaults::fill(&mut scenario, &written, manifests);
        validation::validate(&scenario, manifests).map_err(|error| file.field_error(error))?;
        Ok(scenario)
    }

    fn add_nodes(&self, file_name: &str, manifests: &mut Manifests) -> Result<(), InputError> {
        if manifests.nodes().next().is_some() {
            if !self.nodes.is_empty() {
                let note = "The cluster's own nodes replace those of the scenario.";
                manifests.notes.insert(note.into());
            }
            return Ok(());
        }

        let nodes = if self.nodes.is_empty() {
            nodes::node_objects(&defaults::node_groups())
        } else {
            nodes::node_objects(&self.nodes)
        };
        for node in nodes {
            manifests.add(file_name, node)?;
        }
        Ok(())
    }
}

struct ScenarioFile<'a> {
    name: &'a str,
    bytes: &'a [u8],
    /// The bytes after decoding from UTF-8 or UTF-16.
    text: &'a str,
}

impl ScenarioFile<'_> {
    fn parse_scenario(&self) -> Result<Scenario, InputError> {
        trireme_yaml::from_str(self.text).map_err(|error| {
            let line = error
                .location()
                .map_or(FIRST_LINE, |location| location.line());
            let message = without_position(&error.to_string()).to_owned();
            self.error(line, Problem::Malformed(message))
        })
    }

    /// Returns the file as JSON, which shows the sections that it omits. Rejects duplicate keys.
    fn parse_json(&self) -> Result<Value, InputError> {
        let (written, duplicates) = schema::parse_yaml(self.bytes)
            .map_err(|error| self.error(FIRST_LINE, Problem::Malformed(error.message)))?;

        if let Some(warning) = duplicates.into_iter().next() {
            // The warning reads `duplicate field "PATH"`.
            let path = warning.split('"').nth(1).unwrap_or_default();
            let line = line_of(self.text, path);
            return Err(self.error(line, Problem::Malformed(warning)));
        }
        if !written.is_object() {
            return Err(self.error(FIRST_LINE, Problem::EmptyScenario));
        }
        Ok(written)
    }

    fn field_error(&self, error: FieldError) -> InputError {
        let line = line_of(self.text, &error.path);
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
