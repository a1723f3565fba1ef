//! A CRD's `additionalPrinterColumns`.

use serde_json::Value;
use trireme_model::json::{items, text};

use super::jsonpath::Path;
use crate::printing::{Column, since};

const CREATED: &str = ".metadata.creationTimestamp";

#[derive(Debug)]
pub(super) struct PrinterColumn {
    name: String,
    cell_type: String,
    format: String,
    description: String,
    priority: u8,
    path: Path,
}

impl PrinterColumn {
    /// Parses the printer columns of a CRD version, stopping at the first column with an invalid JSONPath. If the
    /// version specifies no columns, returns a single Age column.
    pub fn read(columns: &Value) -> Vec<PrinterColumn> {
        let specified = items(columns);
        if specified.is_empty() {
            let path = Path::parse(CREATED).ok();
            let age = path.map(|path| PrinterColumn {
                name: "Age".to_owned(),
                cell_type: "date".to_owned(),
                format: String::new(),
                description: Column::AGE.description.to_owned(),
                priority: 0,
                path,
            });
            return age.into_iter().collect();
        }

        let parse_column = |column: &Value| {
            let path = text(column, "jsonPath");
            let description = match text(column, "description") {
                "" => format!("Custom resource definition column (in JSONPath format): {path}"),
                specified => specified.to_owned(),
            };
            Some(PrinterColumn {
                name: text(column, "name").to_owned(),
                cell_type: text(column, "type").to_owned(),
                format: text(column, "format").to_owned(),
                description,
                priority: match column["priority"].as_i64() {
                    Some(priority) if priority > 0 => u8::try_from(priority).unwrap_or(u8::MAX),
                    _ => 0,
                },
                path: Path::parse(path).ok()?,
            })
        };
        specified.iter().map_while(parse_column).collect()
    }

    pub fn column(&self) -> Column<'_> {
        Column {
            name: &self.name,
            cell_type: &self.cell_type,
            format: &self.format,
            description: &self.description,
            priority: self.priority,
        }
    }

    /// Returns the table cell of this printer column for a custom resource: the value at the column's JSONPath. Returns
    /// null if the value is missing or cannot be shown as the column's type.
    pub fn cell(&self, object: &Value, now: jiff::Timestamp) -> Value {
        let Some(found) = self.path.find(object) else {
            return Value::Null;
        };
        match (self.cell_type.as_str(), found) {
            ("string", Value::String(_)) => found.clone(),
            ("string", Value::Null) => "<no value>".into(),
            ("string", _) => found.to_string().into(),
            ("integer", Value::Number(number)) if number.is_f64() => {
                // A floating-point value in an `integer` column is truncated to a whole number.
                Value::from(number.as_f64().unwrap_or(0.0) as i64)
            }
            ("integer" | "number", Value::Number(_)) | ("boolean", Value::Bool(_)) => found.clone(),
            ("date", Value::String(time)) => match time.parse::<jiff::Timestamp>() {
                Err(_) if !time.is_empty() => "<invalid>".into(),
                _ => since(time, now).into(),
            },
            _ => Value::Null,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cell_shows_values_of_the_column_type() {
        let object = json!({"spec": {"size": 3, "share": 2.5, "name": "a", "on": true, "list": ["x"]},
            "status": {"since": "2026-01-01T00:00:00Z", "odd": "yesterday"}});
        let now = "2026-01-01T00:05:00Z".parse().unwrap();
        let cell = |kind: &str, path: &str| {
            let columns = json!([{"name": "A", "type": kind, "jsonPath": path}]);
            PrinterColumn::read(&columns)[0].cell(&object, now)
        };
        assert_eq!(cell("integer", ".spec.size"), json!(3));
        assert_eq!(cell("integer", ".spec.share"), json!(2));
        assert_eq!(cell("number", ".spec.share"), json!(2.5));
        assert_eq!(cell("integer", ".spec.name"), Value::Null);
        assert_eq!(cell("boolean", ".spec.on"), json!(true));
        assert_eq!(cell("string", ".spec.size"), json!("3"));
        assert_eq!(cell("string", ".spec.list"), json!("[\"x\"]"));
        assert_eq!(cell("string", ".spec.none"), Value::Null);
        assert_eq!(cell("date", ".status.since"), json!("5m"));
        assert_eq!(cell("date", ".status.odd"), json!("<invalid>"));
    }

    #[test]
    fn columns_stop_at_first_invalid_path() {
        let columns = json!([{"name": "A", "type": "string", "jsonPath": ".a"},
            {"name": "B", "type": "string", "jsonPath": ".b["}, {"name": "C", "type": "string", "jsonPath": ".c"}]);
        let parsed = PrinterColumn::read(&columns);
        assert_eq!(parsed.len(), 1);
        assert_eq!(
            parsed[0].column().description,
            "Custom resource definition column (in JSONPath format): .a"
        );
        assert_eq!(PrinterColumn::read(&Value::Null)[0].column().name, "Age");
    }
}
