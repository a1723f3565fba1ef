//! Query parameter parsing and write options.

use std::collections::BTreeMap;

use trireme_formats::duration::{Duration, DurationError};
use trireme_model::schema::FieldValidation;
use trireme_model::status::{FieldError, Status};

#[derive(Clone, Debug, Default)]
pub(crate) struct Params(BTreeMap<String, Vec<String>>);

impl Params {
    pub fn parse(query: Option<&str>) -> Params {
        let mut map: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (key, value) in form_urlencoded::parse(query.unwrap_or("").as_bytes()) {
            map.entry(key.into_owned())
                .or_default()
                .push(value.into_owned());
        }
        Params(map)
    }

    /// Returns the parameter's first value, or an empty string.
    pub fn text(&self, name: &str) -> &str {
        self.0
            .get(name)
            .and_then(|values| values.first())
            .map_or("", String::as_str)
    }

    pub fn all(&self, name: &str) -> &[String] {
        self.0.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    pub fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns a boolean parameter. As in Kubernetes, any value other than `false` or `0` is true.
    pub fn flag(&self, name: &str) -> bool {
        self.optional_flag(name).unwrap_or(false)
    }

    pub fn optional_flag(&self, name: &str) -> Option<bool> {
        let value = self.0.get(name)?.first()?;
        Some(!matches!(
            value.to_ascii_lowercase().as_str(),
            "false" | "0"
        ))
    }

    /// Rejects a `timeout` parameter that is not a Go duration.
    pub fn check_timeout(&self) -> Result<(), Status> {
        let text = self.text("timeout");
        if text.is_empty() {
            return Ok(());
        }
        match text.parse::<Duration>() {
            Ok(_) | Err(DurationError::Negative(_)) => Ok(()),
            Err(error) => Err(Status::bad_request(format!(
                "invalid timeout specified in the request URL - {error}"
            ))),
        }
    }

    pub fn number(&self, name: &str) -> Result<Option<u64>, Status> {
        let text = self.text(name);
        if text.is_empty() {
            return Ok(None);
        }
        match text.parse::<i64>() {
            Ok(number) => Ok(Some(u64::try_from(number).unwrap_or(0))),
            Err(_) => Err(Status::bad_request(format!(
                "strconv.ParseInt: parsing {text:?}: invalid syntax"
            ))),
        }
    }
}

/// The options of a create, update or patch request.
#[derive(Clone, Debug)]
pub(crate) struct WriteOptions {
    pub dry_run: bool,
    pub field_manager: String,
    pub validation: FieldValidation,
    /// Overrides field ownership conflicts. Used only by server-side apply.
    pub force: bool,
}

impl Default for WriteOptions {
    fn default() -> Self {
        WriteOptions {
            dry_run: false,
            field_manager: "unknown".to_owned(),
            validation: FieldValidation::Ignore,
            force: false,
        }
    }
}

/// Maximum length of a field manager name, as in Kubernetes.
const MAX_FIELD_MANAGER_BYTES: usize = 128;

impl WriteOptions {
    /// Parses the options from query parameters. `kind` is the kind of the options object, such as `CreateOptions`, and
    /// is used in error messages. The field manager defaults to the product name in `agent`, the client's User-Agent.
    pub fn parse(params: &Params, kind: &str, agent: &str) -> Result<WriteOptions, Status> {
        let validation = FieldValidation::parse(params.text("fieldValidation"))?;
        let manager = params.text("fieldManager");
        if manager.len() > MAX_FIELD_MANAGER_BYTES {
            let error = FieldError::too_long("fieldManager", MAX_FIELD_MANAGER_BYTES);
            return Err(Status::invalid_kind("meta.k8s.io", kind, "", vec![error]));
        }
        Ok(WriteOptions {
            dry_run: dry_run(kind, params.all("dryRun"))?,
            field_manager: if manager.is_empty() {
                manager_of(agent)
            } else {
                manager.to_owned()
            },
            validation,
            force: params.flag("force"),
        })
    }
}

pub(crate) fn dry_run(kind: &str, values: &[String]) -> Result<bool, Status> {
    match values
        .iter()
        .find(|value| !value.is_empty() && *value != "All")
    {
        Some(other) => {
            let error = FieldError::not_supported("dryRun", other.as_str(), &["All"]);
            Err(Status::invalid_kind("meta.k8s.io", kind, "", vec![error]))
        }
        None => Ok(values.iter().any(|value| value == "All")),
    }
}

pub(crate) fn manager_of(agent: &str) -> String {
    let first: String = agent
        .split('/')
        .next()
        .unwrap_or("")
        .chars()
        .filter(|character| !character.is_control())
        .take(MAX_FIELD_MANAGER_BYTES)
        .collect();
    if first.is_empty() {
        "unknown".to_owned()
    } else {
        first
    }
}
