//! The report of the pre-upgrade check of stored objects.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::Value;
use trireme_model::kinds::Kind;
use trireme_model::meta;
use trireme_model::status::FieldError;

/// Rejections for each kind. The limit is per kind so that the pods of one workload cannot hide other objects. Behavior
/// changes have no limit, because the operator must act on each object, and one that is not listed can lose its data.
const MAX_REJECTIONS_PER_KIND: usize = 20;
/// Leaves room for the longest names and a reason. Field paths and reasons can quote long parts of an object.
const MAX_LINE_CHARS: usize = 600;

#[derive(Default)]
pub struct Report {
    validated_objects: usize,
    changed: Section,
    rejected: Section,
    unchecked: Section,
    not_served: Vec<String>,
}

/// Lines of the report, by resource.
#[derive(Default)]
struct Section(BTreeMap<String, Lines>);

#[derive(Default)]
struct Lines {
    shown: Vec<String>,
    omitted: usize,
}

impl Report {
    /// Records an object that behaves differently after the upgrade.
    pub fn add_change(&mut self, kind: &Kind, object: &Value, message: &str) {
        let line = format!("{}: {message}", object_name(kind, object));
        self.changed.lines_of(kind).push(&line);
    }

    /// Records the result of an object's validation. The invalid values are left out, because they can be confidential.
    pub fn add_validated(&mut self, kind: &Kind, object: &Value, errors: Vec<FieldError>) {
        self.validated_objects += 1;
        for mut error in errors {
            error.value_omitted = true;
            let lines = self.rejected.lines_of(kind);
            match lines.shown.len() < MAX_REJECTIONS_PER_KIND {
                true => lines.push(&format!("{}: {error}", object_name(kind, object))),
                false => lines.omitted += 1,
            }
        }
    }

    /// Records a kind whose objects were not all checked.
    pub fn add_unchecked(&mut self, kind: &Kind, reason: &str) {
        let line = format!("{}: {reason}", kind.group_resource());
        self.unchecked.lines_of(kind).push(&line);
    }

    /// Records a kind that the cluster does not serve in the API version that this release stores.
    pub fn add_not_served(&mut self, kind: &Kind) {
        self.not_served.push(kind.group_resource());
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.changed
            .write(out, "Objects that behave differently after the upgrade:")?;
        self.rejected.write(
            out,
            "Objects that stay stored, but that this release would reject:",
        )?;
        self.unchecked
            .write(out, "Kinds that could not be checked:")?;
        if !self.not_served.is_empty() {
            writeln!(
                out,
                "Not served by the cluster: {}",
                self.not_served.join(", ")
            )?;
        }

        let result = if !self.unchecked.is_empty() {
            "the check is incomplete"
        } else if self.changed.is_empty() && self.rejected.is_empty() {
            "no findings"
        } else {
            "review the findings before you upgrade"
        };
        writeln!(
            out,
            "Checked {} stored objects against release {}: {result}.",
            self.validated_objects,
            env!("CARGO_PKG_VERSION")
        )
    }
}

impl Section {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn lines_of(&mut self, kind: &Kind) -> &mut Lines {
        self.0.entry(kind.group_resource()).or_default()
    }

    fn write(&self, out: &mut fmt::Formatter<'_>, heading: &str) -> fmt::Result {
        if self.is_empty() {
            return Ok(());
        }
        writeln!(out, "{heading}")?;
        for (resource, lines) in &self.0 {
            for line in &lines.shown {
                writeln!(out, "  {line}")?;
            }
            if lines.omitted > 0 {
                writeln!(out, "  ... and {} more for {resource}", lines.omitted)?;
            }
        }
        Ok(())
    }
}

impl Lines {
    fn push(&mut self, line: &str) {
        self.shown.push(printable(line));
    }
}

fn object_name(kind: &Kind, object: &Value) -> String {
    let name = meta::name(object);
    match meta::namespace(object) {
        "" => format!("{} {name}", kind.group_kind()),
        namespace => format!("{} {namespace}/{name}", kind.group_kind()),
    }
}

/// Shortens a line, and replaces its control characters so that an object cannot send escape sequences to the terminal.
fn printable(line: &str) -> String {
    let mut shortened: String = line.chars().take(MAX_LINE_CHARS).collect();
    if shortened.len() < line.len() {
        shortened.push_str("...");
    }
    shortened.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trireme_model::kinds;

    use super::*;

    fn object() -> Value {
        json!({"metadata": {"namespace": "shop", "name": "web"}})
    }

    #[test]
    fn an_error_has_its_field_and_reason_but_not_its_value() {
        let mut report = Report::default();
        let error = FieldError::invalid("data[key]", "hunter2", "must be PEM");
        report.add_validated(kinds::SECRET, &object(), vec![error]);

        let text = report.to_string();
        assert!(
            text.contains("  Secret shop/web: data[key]: Invalid value: must be PEM\n"),
            "{text}"
        );
        assert!(!text.contains("hunter2"), "{text}");
        assert!(
            text.ends_with("review the findings before you upgrade.\n"),
            "{text}"
        );
    }

    #[test]
    fn a_kind_that_was_not_listed_prevents_a_clean_result() {
        let mut report = Report::default();
        report.add_validated(kinds::POD, &object(), Vec::new());
        assert!(report.to_string().ends_with("no findings.\n"));

        report.add_unchecked(kinds::SECRET, "forbidden");
        let text = report.to_string();
        assert!(text.contains("  secrets: forbidden\n"), "{text}");
        assert!(text.ends_with("the check is incomplete.\n"), "{text}");
    }

    #[test]
    fn many_rejections_of_one_kind_do_not_hide_another_kind() {
        let mut report = Report::default();
        let errors = |count| vec![FieldError::required("spec", ""); count];
        report.add_validated(kinds::POD, &object(), errors(MAX_REJECTIONS_PER_KIND + 3));
        report.add_validated(kinds::STATEFUL_SET, &object(), errors(1));

        let text = report.to_string();
        assert_eq!(
            text.matches("Pod shop/web").count(),
            MAX_REJECTIONS_PER_KIND
        );
        assert!(text.contains("... and 3 more for pods\n"), "{text}");
        assert!(text.contains("StatefulSet.apps shop/web"), "{text}");
    }

    #[test]
    fn every_object_that_behaves_differently_is_listed() {
        let mut report = Report::default();
        for _ in 0..100 {
            report.add_change(kinds::PERSISTENT_VOLUME, &object(), "can be deleted");
        }
        assert_eq!(report.to_string().matches("can be deleted").count(), 100);
    }

    #[test]
    fn a_line_is_bounded_and_has_no_control_characters() {
        assert_eq!(printable("a\n\u{1b}b"), "a  b");
        let long = printable(&"é".repeat(2 * MAX_LINE_CHARS));
        assert_eq!(long.chars().count(), MAX_LINE_CHARS + "...".len());
    }
}
