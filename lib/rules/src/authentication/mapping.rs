//! Maps the claims of a verified token to a user.

use serde_json::{Map, Value, json};
use trireme_cel::{self as cel, EvalError, Meter, Program};

use super::validate::USER;
use super::{Issuer, Rule, Source, User};

/// Cost limit for one expression, in Kubernetes' CEL cost units.
const MAX_COST: u64 = 1_000_000;

fn evaluate<'a>(
    program: &'a Program,
    variable: &'a str,
    value: cel::Value<'a>,
) -> Result<cel::Value<'a>, ClaimError> {
    let result = program.evaluate(vec![(variable, value)], &Meter::new(MAX_COST));
    result.map_err(|error| match error {
        EvalError::Error(message) | EvalError::NoSuchOverload(message) => {
            ClaimError::Evaluation { message }
        }
        EvalError::CostLimitExceeded => ClaimError::CostLimit,
    })
}

fn check_rules(rules: &[Rule], variable: &str, value: &cel::Value<'_>) -> Result<(), ClaimError> {
    for rule in rules {
        match evaluate(&rule.program, variable, value.clone())? {
            cel::Value::Bool(true) => {}
            _ => {
                return Err(ClaimError::RuleViolated {
                    message: rule.message.clone(),
                });
            }
        }
    }
    Ok(())
}

/// Returns the value of the token claim `name`. Fails if the claim is missing or is not a string.
fn string_claim<'a>(claims: &'a Value, name: &str) -> Result<&'a str, ClaimError> {
    match claims.get(name) {
        Some(Value::String(text)) => Ok(text),
        Some(_) => Err(ClaimError::NotAString(name.to_owned())),
        None => Err(ClaimError::Missing(name.to_owned())),
    }
}

/// The reason that a token's claims fail a validation rule or cannot be mapped to a user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    #[error("claim {0:?} is not present")]
    Missing(String),
    #[error("claim {0:?} is not a string")]
    NotAString(String),
    #[error("claim {0:?} does not have the required value")]
    WrongValue(String),
    #[error("the claim contains a value that is not a string")]
    NonStringItem,
    #[error("email not verified")]
    UnverifiedEmail,
    #[error("username: must not be empty")]
    EmptyUsername,
    #[error("{message}")]
    RuleViolated { message: String },
    #[error("{message}")]
    Evaluation { message: String },
    #[error("the expression exceeded the cost limit")]
    CostLimit,
    #[error("the expression must return a string")]
    ResultNotString,
    #[error("the expression must return a string or a list of strings")]
    ResultNotStrings,
    #[error("failed to convert the user info to a CEL value for the user validation rules")]
    UserConversion,
    /// An attribute of the user, such as `groups`, cannot be derived from the claims.
    #[error("{attribute}: {error}")]
    InAttribute {
        attribute: String,
        error: Box<ClaimError>,
    },
}

impl ClaimError {
    fn in_attribute(self, attribute: &str) -> ClaimError {
        ClaimError::InAttribute {
            attribute: attribute.to_owned(),
            error: Box::new(self),
        }
    }
}

impl Issuer {
    /// Returns the user that the claims map to.
    ///
    /// # Errors
    /// Returns an error that identifies the claim or rule that rejects the token.
    pub fn user(&self, claims: &Value) -> Result<User, ClaimError> {
        let claims_value = cel::Value::from_untyped_json(claims);
        for (claim, expected) in &self.required_claims {
            if string_claim(claims, claim)? != expected {
                return Err(ClaimError::WrongValue(claim.clone()));
            }
        }

        check_rules(&self.claim_rules, "claims", &claims_value)?;
        let map_string = |source: &Source| -> Result<String, ClaimError> {
            match source {
                Source::Unset => Ok(String::new()),
                Source::Claim { name, prefix } => Ok(prefix.clone() + string_claim(claims, name)?),
                Source::Expression(program) => {
                    let value = evaluate(program, "claims", claims_value.clone())?;
                    let text = value.as_text().map(str::to_owned);
                    text.ok_or(ClaimError::ResultNotString)
                }
            }
        };

        let map_strings = |program: &Program| -> Result<Vec<String>, ClaimError> {
            let value = evaluate(program, "claims", claims_value.clone())?;
            let texts = value.to_strings().map(|mut texts| {
                texts.retain(|text| !text.is_empty());
                texts
            });
            texts.ok_or(ClaimError::ResultNotStrings)
        };
        if matches!(&self.username, Source::Claim { name, .. } if name == "email")
            && claims
                .get("email_verified")
                .is_some_and(|verified| *verified != true)
        {
            return Err(ClaimError::UnverifiedEmail);
        }

        let name = map_string(&self.username).map_err(|error| error.in_attribute("username"))?;
        if name.is_empty() {
            return Err(ClaimError::EmptyUsername);
        }
        let groups = match &self.groups {
            Source::Unset => Ok(Vec::new()),
            Source::Claim { name, prefix } => groups(claims.get(name), prefix),
            Source::Expression(program) => map_strings(program),
        };
        let mut extra = Vec::new();
        for (key, program) in &self.extra {
            let values = map_strings(program)
                .map_err(|error| error.in_attribute(&format!("extra {key:?}")))?;
            if !values.is_empty() {
                extra.push((key.clone(), values));
            }
        }

        let user = User {
            name,
            uid: map_string(&self.uid).map_err(|error| error.in_attribute("uid"))?,
            groups: groups.map_err(|error| error.in_attribute("groups"))?,
            extra,
        };
        self.check(&user)?;
        Ok(user)
    }

    fn check(&self, user: &User) -> Result<(), ClaimError> {
        if self.user_rules.is_empty() {
            return Ok(());
        }
        let extra = user.extra.iter();
        let extra: Map<String, Value> = extra
            .map(|(key, values)| (key.clone(), json!(values)))
            .collect();
        let user_info = json!({
            "username": user.name, "uid": user.uid, "groups": user.groups, "extra": extra,
        });
        let value = cel::Value::from_json(&user_info, &USER);
        let value = value.map_err(|_| ClaimError::UserConversion)?;
        check_rules(&self.user_rules, "user", &value)
    }
}

/// Returns the groups in a claim, each with `prefix` prepended. A claim that is a single string yields one group, and a
/// missing claim yields no groups.
fn groups(claim: Option<&Value>, prefix: &str) -> Result<Vec<String>, ClaimError> {
    let all = match claim {
        None => return Ok(Vec::new()),
        Some(Value::Array(all)) => all.as_slice(),
        Some(map_string) => std::slice::from_ref(map_string),
    };
    let texts = all.iter().map(|group| match group.as_str() {
        Some(group) => Ok(format!("{prefix}{group}")),
        None => Err(ClaimError::NonStringItem),
    });
    texts.collect()
}
