//! Translates one AuthorizationPolicy rule into an Envoy RBAC policy.

use trireme_model::istio::{
    AuthorizationCondition, AuthorizationOperation, AuthorizationRule, AuthorizationSource,
    claim_of_condition,
};

use crate::claims;
use crate::mesh_config::MeshConfig;
use crate::policy_target::Frontends;
use crate::proto::{
    cidr, core, extensions, matcher, rbac, regex, route, text_match, wildcard_match, wildcard_regex,
};

use extensions::path::r#match::uri_template::v3::UriTemplateMatchConfig;
use matcher::string_matcher::MatchPattern;
use rbac::permission::Rule;
use rbac::principal::Identifier;

/// In a policy, this trust domain stands for that of the mesh, whatever its name.
const LOCAL_DOMAIN: &str = "cluster.local";

/// The error returned when an `ALLOW` rule uses HTTP-only fields but is being translated for a TCP filter chain.
pub struct RequiresHttp;

/// Boolean combinators shared by RBAC permissions and principals.
trait Term: Sized {
    fn match_any() -> Self;
    fn all(terms: Vec<Self>) -> Self;
    fn one_of(terms: Vec<Self>) -> Self;
    fn not(term: Self) -> Self;
}

impl Term for rbac::Permission {
    fn match_any() -> Self {
        permission(Rule::Any(true))
    }

    fn all(rules: Vec<Self>) -> Self {
        permission(Rule::AndRules(rbac::permission::Set { rules }))
    }

    fn one_of(rules: Vec<Self>) -> Self {
        permission(Rule::OrRules(rbac::permission::Set { rules }))
    }

    fn not(rule: Self) -> Self {
        permission(Rule::NotRule(Box::new(rule)))
    }
}

impl Term for rbac::Principal {
    fn match_any() -> Self {
        principal_from(Identifier::Any(true))
    }

    fn all(ids: Vec<Self>) -> Self {
        principal_from(Identifier::AndIds(rbac::principal::Set { ids }))
    }

    fn one_of(ids: Vec<Self>) -> Self {
        principal_from(Identifier::OrIds(rbac::principal::Set { ids }))
    }

    fn not(id: Self) -> Self {
        principal_from(Identifier::NotId(Box::new(id)))
    }
}

fn permission(rule: Rule) -> rbac::Permission {
    rbac::Permission { rule: Some(rule) }
}

fn principal_from(identifier: Identifier) -> rbac::Principal {
    rbac::Principal {
        identifier: Some(identifier),
    }
}

fn all<T: Term>(mut terms: Vec<T>) -> T {
    match terms.len() {
        0 => T::match_any(),
        1 => terms.remove(0),
        _ => T::all(terms),
    }
}

/// Returns an RBAC permission or principal that never matches. It stands in for an AuthorizationPolicy value that
/// cannot be interpreted.
fn never_match<T: Term>() -> T {
    T::not(T::match_any())
}

fn header(name: &str, value: &str) -> route::HeaderMatcher {
    use route::header_matcher::HeaderMatchSpecifier;
    let mut spec = wildcard_match(value);
    // Host names are case-insensitive.
    spec.ignore_case = name == ":authority";
    route::HeaderMatcher {
        name: name.to_owned(),
        header_match_specifier: Some(match value {
            "*" => HeaderMatchSpecifier::PresentMatch(true),
            _ => HeaderMatchSpecifier::StringMatch(spec),
        }),
        ..route::HeaderMatcher::default()
    }
}

fn path(value: &str) -> Rule {
    if value.contains('{') {
        let template = UriTemplateMatchConfig {
            path_template: value.replace("{**}", "**").replace("{*}", "*"),
        };
        return Rule::UriTemplate(core::TypedExtensionConfig {
            name: "uri-template".to_owned(),
            typed_config: Some(trireme_proxy_xds::pack(&template)),
        });
    }
    Rule::UrlPath(matcher::PathMatcher {
        rule: Some(matcher::path_matcher::Rule::Path(wildcard_match(value))),
    })
}

fn port(value: &str) -> rbac::Permission {
    value.parse().map_or_else(
        |_| never_match(),
        |port| permission(Rule::DestinationPort(port)),
    )
}

fn address(value: &str, make: fn(core::CidrRange) -> Identifier) -> rbac::Principal {
    cidr(value).map_or_else(never_match, |range| principal_from(make(range)))
}

fn authenticated(name: matcher::StringMatcher) -> rbac::Principal {
    principal_from(Identifier::Authenticated(rbac::principal::Authenticated {
        principal_name: Some(name),
    }))
}

fn in_namespace(value: &str) -> rbac::Principal {
    let pattern = format!(".*/ns/{}/.*", wildcard_regex(value));
    authenticated(text_match(MatchPattern::SafeRegex(regex(&pattern))))
}

fn principal(value: &str) -> rbac::Principal {
    authenticated(text_match(match (value, value.strip_suffix('*')) {
        ("*", _) => MatchPattern::SafeRegex(regex(".+")),
        (_, Some(start)) => MatchPattern::Prefix(format!("spiffe://{start}")),
        _ if value.starts_with('*') => {
            MatchPattern::SafeRegex(regex(&format!("spiffe://{}", wildcard_regex(value))))
        }
        _ => MatchPattern::Exact(format!("spiffe://{value}")),
    }))
}

// Istio still uses this deprecated Envoy matcher.
#[allow(deprecated)]
fn claim_principal(path: &[&str], value: &str) -> rbac::Principal {
    principal_from(Identifier::Metadata(claims::claim(
        path,
        wildcard_match(value),
    )))
}

/// Matches a request principal, `ISSUER/SUBJECT`. Both parts may contain slashes, so every slash is tried as the
/// separator.
fn request_principal(value: &str) -> rbac::Principal {
    let slashes = value.match_indices('/');
    let mut splits: Vec<_> = slashes
        .map(|(at, _)| (&value[..at], &value[at + 1..]))
        .collect();
    if value.ends_with('*') {
        splits.push((value, "*"));
    } else if value.starts_with('*') {
        splits.push(("*", value));
    }
    let both = |(issuer, subject)| {
        all(vec![
            claim_principal(&["iss"], issuer),
            claim_principal(&["sub"], subject),
        ])
    };
    match splits.is_empty() {
        true => never_match(),
        false => Term::one_of(splits.into_iter().map(both).collect()),
    }
}

/// Returns a policy that matches any principal and any request.
pub fn match_all() -> rbac::Policy {
    rbac::Policy {
        permissions: vec![Term::match_any()],
        principals: vec![Term::match_any()],
        ..rbac::Policy::default()
    }
}

/// Builds Envoy RBAC policies from AuthorizationPolicy rules.
pub struct PolicyBuilder<'a> {
    pub mesh: &'a MeshConfig,
    pub frontends: &'a Frontends<'a>,
    /// True if the policy has `targetRefs`.
    pub is_targeted: bool,
    /// The namespace of the AuthorizationPolicy whose rules are being translated.
    pub namespace: &'a str,
    pub http: bool,
    pub denies: bool,
}

impl PolicyBuilder<'_> {
    pub fn policy(&self, rule: &AuthorizationRule) -> Result<rbac::Policy, RequiresHttp> {
        let mut permission_terms = Vec::new();
        let mut principal_terms = Vec::new();
        for condition in &rule.when {
            self.condition(condition, &mut permission_terms, &mut principal_terms)?;
        }

        let operations = rule.to.iter().map(|to| to.operation.as_ref());
        let permissions = operations.map(|operation| {
            let mut terms = permission_terms.clone();
            self.operation(
                operation.unwrap_or(&AuthorizationOperation::default()),
                &mut terms,
            )?;
            Ok(all(terms))
        });
        let mut permissions = permissions.collect::<Result<Vec<_>, RequiresHttp>>()?;
        let sources = rule.from.iter().map(|from| from.source.as_ref());
        let principals = sources.map(|source| {
            let mut terms = principal_terms.clone();
            self.source(
                source.unwrap_or(&AuthorizationSource::default()),
                &mut terms,
            )?;
            Ok(all(terms))
        });

        let mut principals = principals.collect::<Result<Vec<_>, RequiresHttp>>()?;
        if permissions.is_empty() {
            permissions.push(all(permission_terms));
        }
        if principals.is_empty() {
            principals.push(all(principal_terms));
        }

        Ok(rbac::Policy {
            permissions,
            principals,
            ..rbac::Policy::default()
        })
    }

    /// Appends RBAC matchers for one AuthorizationPolicy field to `terms`. The request must match one of `values` and
    /// none of `not_values`. `make` builds the matcher for a single value.
    fn add<T: Term>(
        &self,
        terms: &mut Vec<T>,
        (values, not_values): (&[String], &[String]),
        make: impl Fn(&str) -> T,
    ) {
        let each = |list: &[String]| T::one_of(list.iter().map(|value| make(value)).collect());
        if !values.is_empty() {
            terms.push(each(values));
        }
        if !not_values.is_empty() {
            terms.push(T::not(each(not_values)));
        }
    }

    /// Like [`Self::add`], but for an AuthorizationPolicy field that only applies to HTTP. On a TCP filter chain, a
    /// deny rule ignores the field, and an allow rule that sets the field fails with [`RequiresHttp`].
    fn add_http_only<T: Term>(
        &self,
        terms: &mut Vec<T>,
        (values, not_values): (&[String], &[String]),
        make: impl Fn(&str) -> T,
    ) -> Result<(), RequiresHttp> {
        let is_set = !values.is_empty() || !not_values.is_empty();
        match (self.http, self.denies) {
            (true, _) => self.add(terms, (values, not_values), make),
            (false, false) if is_set => return Err(RequiresHttp),
            _ => {}
        }
        Ok(())
    }

    fn operation(
        &self,
        spec: &AuthorizationOperation,
        terms: &mut Vec<rbac::Permission>,
    ) -> Result<(), RequiresHttp> {
        let of_header =
            |name: &'static str| move |value: &str| permission(Rule::Header(header(name, value)));
        let hosts = (&*spec.hosts, &*spec.not_hosts);
        self.add_http_only(terms, hosts, of_header(":authority"))?;
        let methods = (&*spec.methods, &*spec.not_methods);
        self.add_http_only(terms, methods, of_header(":method"))?;
        let paths = (&*spec.paths, &*spec.not_paths);
        self.add_http_only(terms, paths, |value| permission(path(value)))?;
        self.add(terms, (&spec.ports, &spec.not_ports), |value| {
            self.port(value)
        });
        Ok(())
    }

    fn source(
        &self,
        spec: &AuthorizationSource,
        terms: &mut Vec<rbac::Principal>,
    ) -> Result<(), RequiresHttp> {
        self.add(terms, (&spec.principals, &spec.not_principals), |value| {
            self.principal(value)
        });
        let users = (&*spec.request_principals, &*spec.not_request_principals);
        self.add_http_only(terms, users, request_principal)?;
        let namespaces = (&*spec.namespaces, &*spec.not_namespaces);
        self.add(terms, namespaces, in_namespace);
        let accounts = (&*spec.service_accounts, &*spec.not_service_accounts);
        self.add(terms, accounts, |value| self.account(value));
        let blocks = (&*spec.ip_blocks, &*spec.not_ip_blocks);
        self.add(terms, blocks, |value| {
            address(value, Identifier::DirectRemoteIp)
        });
        let blocks = (&*spec.remote_ip_blocks, &*spec.not_remote_ip_blocks);
        self.add(terms, blocks, |value| address(value, Identifier::RemoteIp));
        Ok(())
    }

    /// Matches a service account, given as `NAMESPACE/NAME` or as a name in the policy's namespace.
    fn account(&self, value: &str) -> rbac::Principal {
        let (namespace, name) = value.split_once('/').unwrap_or((self.namespace, value));
        self.principal(&format!("{LOCAL_DOMAIN}/ns/{namespace}/sa/{name}"))
    }

    /// Matches a principal. One in the trust domain or an alias matches in all of them.
    fn principal(&self, value: &str) -> rbac::Principal {
        let is_local = |domain| {
            domain == LOCAL_DOMAIN || self.mesh.trust_domains().any(|other| other == domain)
        };
        let Some((_, path)) = value
            .split_once('/')
            .filter(|(domain, _)| is_local(*domain))
        else {
            return principal(value);
        };

        // In Istio, the requests of all clients in the mesh arrive with the waypoint's identity.
        let mut waypoints = self.frontends.waypoints.iter();
        if !self.is_targeted
            && waypoints
                .any(|waypoint| path == format!("ns/{}/sa/{}", waypoint.namespace, waypoint.name))
        {
            return principal("*");
        }

        let domains = self.mesh.trust_domains();
        let mut all: Vec<_> = domains
            .map(|domain| principal(&format!("{domain}/{path}")))
            .collect();
        match all.len() {
            1 => all.remove(0),
            _ => Term::one_of(all),
        }
    }

    /// Matches a port. A policy with `targetRefs` may also name it by the number that its Service gives it.
    fn port(&self, value: &str) -> rbac::Permission {
        let mut services = self.frontends.services.iter();
        match self.is_targeted && services.any(|(_, port)| value.parse() == Ok(port.number)) {
            true => Term::match_any(),
            false => port(value),
        }
    }

    fn condition(
        &self,
        condition: &AuthorizationCondition,
        permission_terms: &mut Vec<rbac::Permission>,
        principal_terms: &mut Vec<rbac::Principal>,
    ) -> Result<(), RequiresHttp> {
        let values = (&*condition.values, &*condition.not_values);
        let claim = match condition.key.as_str() {
            "request.auth.audiences" => Some(vec!["aud"]),
            "request.auth.presenter" => Some(vec!["azp"]),
            key => claim_of_condition(key),
        };
        if let Some(path) = claim {
            return self.add_http_only(principal_terms, values, |value| {
                claim_principal(&path, value)
            });
        }

        match condition.key.as_str() {
            "request.auth.principal" => {
                self.add_http_only(principal_terms, values, request_principal)?
            }
            "source.ip" => self.add(principal_terms, values, |value| {
                address(value, Identifier::DirectRemoteIp)
            }),
            "source.namespace" => self.add(principal_terms, values, in_namespace),
            "source.principal" => self.add(principal_terms, values, |value| self.principal(value)),
            "source.serviceAccount" => {
                self.add(principal_terms, values, |value| self.account(value))
            }
            "destination.ip" => self.add(permission_terms, values, |value| {
                cidr(value).map_or_else(never_match, |range| permission(Rule::DestinationIp(range)))
            }),
            "destination.port" => self.add(permission_terms, values, |value| self.port(value)),
            "connection.sni" => self.add(permission_terms, values, |value| {
                permission(Rule::RequestedServerName(wildcard_match(value)))
            }),
            "remote.ip" => self.add(principal_terms, values, |value| {
                address(value, Identifier::RemoteIp)
            }),
            key => {
                let name = key.strip_prefix("request.headers[");
                match name.and_then(|name| name.strip_suffix(']')) {
                    Some(name) => self.add_http_only(principal_terms, values, |value| {
                        principal_from(Identifier::Header(header(name, value)))
                    })?,
                    // Admission rejects conditions with unknown keys. If such a condition appears anyway, it matches
                    // nothing.
                    None => principal_terms.push(never_match()),
                }
            }
        }
        Ok(())
    }
}
