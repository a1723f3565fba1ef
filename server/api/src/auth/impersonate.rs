//! User impersonation: `kubectl --as`, `--as-group` and `--as-uid`.
//!
//! The user, the UID, and each group and extra value are authorized separately. gRPC requests use metadata keys with
//! the same names as the HTTP headers.

use std::collections::BTreeMap;

use http::{HeaderMap, HeaderValue};
use percent_encoding::percent_decode_str;
use trireme_model::status::Status;

use crate::auth::authorize::Authorizer;
use crate::request::attributes::Attributes;
use crate::request::identity::{ANONYMOUS, AUTHENTICATED, Identity, UNAUTHENTICATED};

/// The header that names the user to impersonate.
pub(crate) const USER: &str = "impersonate-user";

/// Header name prefix for impersonated extra values.
const EXTRA: &str = "impersonate-extra-";
/// The API group of the `uids` and `userextras` resources, which exist only to authorize impersonation.
const AUTHENTICATION: &str = "authentication.k8s.io";

/// The identity requested by the impersonation headers.
#[derive(Debug, Default, PartialEq, Eq)]
struct Impersonation {
    user: String,
    uid: String,
    groups: Vec<String>,
    extra: BTreeMap<String, Vec<String>>,
}

impl Impersonation {
    /// Parses the impersonation headers. Returns `None` if there are none.
    fn read(headers: &HeaderMap) -> Result<Option<Impersonation>, Status> {
        let text = |value: &HeaderValue| {
            let text = std::str::from_utf8(value.as_bytes()).map(str::to_owned);
            text.map_err(|_| Status::bad_request("an impersonation header is not valid UTF-8"))
        };
        let first = |name: &str| headers.get(name).map_or(Ok(String::new()), text);
        let mut impersonation = Impersonation {
            user: first(USER)?,
            uid: first("impersonate-uid")?,
            ..Impersonation::default()
        };
        for (name, value) in headers {
            if *name == "impersonate-group" {
                impersonation.groups.push(text(value)?);
            } else if let Some(key) = name.as_str().strip_prefix(EXTRA) {
                let decoded = percent_decode_str(key).decode_utf8();
                let key = decoded.map_or_else(|_| key.to_owned(), |key| key.to_lowercase());
                impersonation
                    .extra
                    .entry(key)
                    .or_default()
                    .push(text(value)?);
            }
        }

        if !impersonation.user.is_empty() {
            return Ok(Some(impersonation));
        }
        if impersonation == Impersonation::default() {
            return Ok(None);
        }

        Err(Status::bad_request(
            "requested impersonation of groups, uid or extra values without a user",
        ))
    }

    /// Checks that the caller may impersonate every part of the identity.
    fn check(&self, authorizer: &Authorizer, caller: &Identity) -> Result<(), Status> {
        let authorize = |group: &str, resource: &str, subresource: &str, name: &str| {
            let attributes = Attributes {
                verb: "impersonate",
                group,
                resource,
                subresource,
                name,
                ..Attributes::default()
            };
            authorizer.check(caller, &attributes)
        };
        match Identity::new(self.user.as_str(), [""; 0]).service_account() {
            Some((namespace, name)) => {
                let attributes = Attributes {
                    verb: "impersonate",
                    resource: "serviceaccounts",
                    namespace: Some(namespace),
                    name,
                    ..Attributes::default()
                };
                authorizer.check(caller, &attributes)?;
            }
            None => authorize("", "users", "", &self.user)?,
        }

        for group in &self.groups {
            authorize("", "groups", "", group)?;
        }
        for (key, values) in &self.extra {
            for value in values {
                authorize(AUTHENTICATION, "userextras", key, value)?;
            }
        }

        if !self.uid.is_empty() {
            authorize(AUTHENTICATION, "uids", "", &self.uid)?;
        }
        Ok(())
    }

    fn identity(self) -> Identity {
        let Impersonation {
            user,
            uid,
            mut groups,
            extra,
        } = self;
        let base = Identity::new(user, [""; 0]);
        if groups.is_empty()
            && let Some((namespace, name)) = base.service_account()
        {
            groups = Identity::of_service_account(namespace, name, "").groups;
        }
        let implicit_group = match base.user == ANONYMOUS {
            true => UNAUTHENTICATED,
            false => AUTHENTICATED,
        };
        let is_implicit = |group: &String| group == implicit_group || group == UNAUTHENTICATED;
        if !groups.iter().any(is_implicit) {
            groups.push(implicit_group.to_owned());
        }
        Identity {
            user: base.user,
            uid,
            groups,
            extra,
        }
    }
}

/// Returns the effective identity: the impersonated identity if impersonation is requested and authorized, or the
/// caller's own identity if impersonation is not requested.
pub(crate) fn impersonate(
    authorizer: &Authorizer,
    caller: Identity,
    headers: &HeaderMap,
) -> Result<Identity, Status> {
    let Some(impersonation) = Impersonation::read(headers)? else {
        return Ok(caller);
    };
    impersonation.check(authorizer, &caller)?;
    Ok(impersonation.identity())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_str(value).unwrap());
        }
        headers
    }

    #[test]
    fn headers_set_user_groups_uid_and_extra() {
        let impersonation = Impersonation::read(&headers(&[
            ("impersonate-user", "eve"),
            ("impersonate-group", "a"),
            ("impersonate-group", "b"),
            ("impersonate-uid", "7"),
            ("impersonate-extra-example.com%2fteam", "red"),
            ("impersonate-extra-example.com%2fteam", "blue"),
        ]));
        let identity = impersonation.unwrap().unwrap().identity();
        assert_eq!(
            (identity.user.as_str(), identity.uid.as_str()),
            ("eve", "7")
        );
        assert_eq!(identity.groups, ["a", "b", AUTHENTICATED]);
        assert_eq!(identity.extra["example.com/team"], ["red", "blue"]);
        assert_eq!(
            Impersonation::read(&headers(&[("accept", "x")])).unwrap(),
            None
        );
        for alone in [
            "impersonate-group",
            "impersonate-uid",
            "impersonate-extra-a",
        ] {
            let error = Impersonation::read(&headers(&[(alone, "x")])).unwrap_err();
            assert_eq!(error.code, 400, "{alone}");
        }
    }

    #[test]
    fn default_groups_depend_on_impersonated_user() {
        let groups = |pairs: &[(&'static str, &str)]| {
            let impersonation = Impersonation::read(&headers(pairs)).unwrap();
            impersonation.unwrap().identity().groups
        };
        let robot = ("impersonate-user", "system:serviceaccount:a:robot");
        let all = [
            "system:serviceaccounts",
            "system:serviceaccounts:a",
            AUTHENTICATED,
        ];
        assert_eq!(groups(&[robot]), all);
        let some = groups(&[robot, ("impersonate-group", "b")]);
        assert_eq!(some, ["b", AUTHENTICATED]);
        let anonymous = ("impersonate-user", ANONYMOUS);
        assert_eq!(groups(&[anonymous]), [UNAUTHENTICATED]);
    }
}
