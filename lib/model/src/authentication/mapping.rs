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
) -> Result<cel::Value<'a>, String> {
    let result = program.evaluate(vec![(variable, value)], &Meter::new(MAX_COST));
    result.map_err(|error| match error {
        EvalError::Error(message) => message,
        EvalError::CostLimitExceeded => "the expression exceeded the cost limit".to_owned(),
    })
}

fn check_rules(rules: &[Rule], variable: &str, value: &cel::Value<'_>) -> Result<(), String> {
    for rule in rules {
        match evaluate(&rule.program, variable, value.clone())? {
            cel::Value::Bool(true) => {}
            _ => return Err(rule.message.clone()),
        }
    }
    Ok(())
}

/// Returns the value of the token claim `name`. Fails if the claim is missing or is not a string.
fn string_claim<'a>(claims: &'a Value, name: &str) -> Result<&'a str, String> {
    match claims.get(name) {
        Some(Value::String(text)) => Ok(text),
        Some(_) => Err(format!("claim {name:?} is not a string")),
        None => Err(format!("claim {name:?} is not present")),
    }
}

/// A token's claims fail a validation rule or cannot be mapped to a user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ClaimError(String);

impl Issuer {
    /// Returns the user that the claims map to.
    ///
    /// # Errors
    /// Returns an error that identifies the claim or rule that rejects the token.
    pub fn user(&self, claims: &Value) -> Result<User, ClaimError> {
        self.map_claims(claims).map_err(ClaimError)
    }

    fn map_claims(&self, claims: &Value) -> Result<User, String> {
        let claims_value = cel::Value::from_untyped_json(claims);
        for (claim, expected) in &self.required_claims {
            if string_claim(claims, claim)? != expected {
                return Err(format!("claim {claim:?} does not have the required value"));
            }
        }

        check_rules(&self.claim_rules, "claims", &claims_value)?;
        let map_string = |source: &Source| -> Result<String, String> {
            match source {
                Source::Unset => Ok(String::new()),
                Source::Claim { name, prefix } => Ok(prefix.clone() + string_claim(claims, name)?),
                Source::Expression(program) => {
                    let value = evaluate(program, "claims", claims_value.clone())?;
                    let text = value.as_text().map(str::to_owned);
                    text.ok_or_else(|| "the expression must return a string".to_owned())
                }
            }
        };

        let map_strings = |program: &Program| -> Result<Vec<String>, String> {
            let value = evaluate(program, "claims", claims_value.clone())?;
            let texts = value.to_strings().map(|mut texts| {
                texts.retain(|text| !text.is_empty());
                texts
            });
            texts.ok_or_else(|| {
                "the expression must return a string or a list of strings".to_owned()
            })
        };
        if matches!(&self.username, Source::Claim { name, .. } if name == "email")
            && claims.get("email_verified").is_some_and(|it| *it != true)
        {
            return Err("email not verified".to_owned());
        }

        let name = map_string(&self.username).map_err(|message| format!("username: {message}"))?;
        if name.is_empty() {
            return Err("username: must not be empty".to_owned());
        }
        let groups = match &self.groups {
            Source::Unset => Ok(Vec::new()),
            Source::Claim { name, prefix } => groups(claims.get(name), prefix),
            Source::Expression(program) => map_strings(program),
        };
        let mut extra = Vec::new();
        for (key, program) in &self.extra {
            let values =
                map_strings(program).map_err(|message| format!("extra {key:?}: {message}"))?;
            if !values.is_empty() {
                extra.push((key.clone(), values));
            }
        }

        let user = User {
            name,
            uid: map_string(&self.uid).map_err(|message| format!("uid: {message}"))?,
            groups: groups.map_err(|message| format!("groups: {message}"))?,
            extra,
        };
        self.check(&user)?;
        Ok(user)
    }

    fn check(&self, user: &User) -> Result<(), String> {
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
        let value = value.map_err(|_| {
            "failed to convert the user info to a CEL value for the user validation rules"
                .to_owned()
        })?;
        check_rules(&self.user_rules, "user", &value)
    }
}

/// Returns the groups in a claim, each with `prefix` prepended. A claim that is a single string yields one group, and a
/// missing claim yields no groups.
fn groups(claim: Option<&Value>, prefix: &str) -> Result<Vec<String>, String> {
    let all = match claim {
        None => return Ok(Vec::new()),
        Some(Value::Array(all)) => all.as_slice(),
        Some(map_string) => std::slice::from_ref(map_string),
    };
    let texts = all.iter().map(|group| match group.as_str() {
        Some(group) => Ok(format!("{prefix}{group}")),
        None => Err("the claim contains a value that is not a string".to_owned()),
    });
    texts.collect()
}
