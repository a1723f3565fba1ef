//! User impersonation (`kubectl --as`, `--as-group` and `--as-uid`), including constrained impersonation (KEP-5284).
//!
//! gRPC requests use metadata keys with the same names as the HTTP headers.

mod metrics;
mod mode;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use http::{HeaderMap, HeaderValue};
use percent_encoding::percent_decode_str;
use sha2::{Digest, Sha256};
use tokio::time::Instant;
use trireme_metrics::Encoder;
use trireme_model::status::Status;
use trireme_sync::lock;

use crate::auth::authorize::Authorizer;
use crate::request::attributes::Attributes;
use crate::request::identity::{ANONYMOUS, AUTHENTICATED, Identity, NODES, UNAUTHENTICATED};
use metrics::Attempts;
use mode::{Mode, ModeCheck};

/// The header that names the user to impersonate.
pub(crate) const USER: &str = "impersonate-user";

/// Header name prefix for impersonated extra values.
const EXTRA: &str = "impersonate-extra-";
/// Maximum number of callers whose last successful mode is remembered, as in kube-apiserver.
const MAX_REMEMBERED_CALLERS: usize = 10_000;

/// The identity requested by the impersonation headers.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Impersonation {
    user: String,
    uid: String,
    groups: Vec<String>,
    extra: BTreeMap<String, Vec<String>>,
}

impl Impersonation {
    /// Parses the impersonation headers. Returns `None` if there are none.
    pub fn read(headers: &HeaderMap) -> Result<Option<Impersonation>, Status> {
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

    fn identity(self, mode: Mode) -> Identity {
        let Impersonation {
            user,
            uid,
            mut groups,
            extra,
        } = self;
        if groups.is_empty()
            && let Some((namespace, name)) = mode::service_account(&user)
        {
            groups = Identity::of_service_account(namespace, name, "").groups;
        }
        if mode.is_constrained() && mode::node_name(&user).is_some() {
            groups = vec![NODES.to_owned()];
        }
        let implicit_group = match user == ANONYMOUS {
            true => UNAUTHENTICATED,
            false => AUTHENTICATED,
        };
        let is_implicit = |group: &String| group == implicit_group || group == UNAUTHENTICATED;
        if !groups.iter().any(is_implicit) {
            groups.push(implicit_group.to_owned());
        }
        Identity {
            user,
            uid,
            groups,
            extra,
        }
    }
}

/// The identity with which a request runs.
pub(crate) struct EffectiveUser {
    pub identity: Identity,
    /// The verb that allowed constrained impersonation, for the audit log.
    pub constraint: Option<&'static str>,
}

/// Authorizes impersonation. It caches no decision, so a revoked permission takes effect immediately.
pub(crate) struct ImpersonationAuthorizer {
    authorizer: Arc<Authorizer>,
    /// The last successful mode of each caller, by the hash of the user name. That mode is tried first.
    last_modes: Mutex<BTreeMap<[u8; 32], Mode>>,
    requests: Attempts,
    checks: Attempts,
}

impl ImpersonationAuthorizer {
    pub fn new(authorizer: Arc<Authorizer>) -> ImpersonationAuthorizer {
        ImpersonationAuthorizer {
            authorizer,
            last_modes: Mutex::default(),
            requests: Attempts::of_requests(),
            checks: Attempts::of_checks(),
        }
    }

    pub fn encode_metrics(&self, encoder: &mut Encoder<'_>) {
        self.requests.encode(encoder);
        self.checks.encode(encoder);
    }

    /// Returns the impersonated user if `caller` may impersonate it for `request`. If the request's attributes are not
    /// known, only the legacy mode applies, because that mode allows every request.
    pub async fn impersonate(
        &self,
        caller: &Identity,
        wanted: Impersonation,
        request: Option<&Attributes<'_>>,
    ) -> Result<EffectiveUser, Status> {
        let started = Instant::now();
        let mode = match request {
            Some(request) => self.find_mode(caller, &wanted, request).await,
            None => {
                let check = ModeCheck::new(Mode::Legacy, caller, &self.authorizer, &self.checks);
                check.identity(&wanted).await.map(|()| Mode::Legacy)
            }
        };
        let name = mode.as_ref().map_or("", |mode| mode.name());
        self.requests.record(name, mode.is_ok(), started);

        match mode {
            Ok(mode) => Ok(EffectiveUser {
                identity: wanted.identity(mode),
                constraint: mode.is_constrained().then(|| mode.verb()),
            }),
            Err(_) if caller.is_anonymous() => Err(Status::unauthorized()),
            Err(status) => Err(status),
        }
    }

    /// Returns the first mode that allows the impersonation, or else the error of the first mode that was tried.
    async fn find_mode(
        &self,
        caller: &Identity,
        wanted: &Impersonation,
        request: &Attributes<'_>,
    ) -> Result<Mode, Status> {
        let key: [u8; 32] = Sha256::digest(&caller.user).into();
        let last_mode = lock(&self.last_modes).get(&key).copied();
        let mut modes = Mode::ALL.to_vec();
        modes.retain(|mode| mode.applies(caller, wanted));
        modes.sort_by_key(|mode| Some(*mode) != last_mode);

        let mut first_error = None;
        for mode in modes {
            let check = ModeCheck::new(mode, caller, &self.authorizer, &self.checks);
            let checked = async {
                if mode.is_constrained() {
                    check.request(request).await?;
                }
                check.identity(wanted).await
            };
            match checked.await {
                Ok(()) => {
                    self.remember(key, mode);
                    return Ok(mode);
                }
                Err(status) => first_error = first_error.or(Some(status)),
            }
        }
        Err(first_error.unwrap_or_else(|| Status::internal("all impersonation modes failed")))
    }

    fn remember(&self, key: [u8; 32], mode: Mode) {
        let mut last_modes = lock(&self.last_modes);
        if last_modes.len() >= MAX_REMEMBERED_CALLERS && !last_modes.contains_key(&key) {
            last_modes.pop_first();
        }
        last_modes.insert(key, mode);
    }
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
        let identity = impersonation.unwrap().unwrap().identity(Mode::Legacy);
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
            impersonation.unwrap().identity(Mode::Legacy).groups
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
