//! Parses the rules of Envoy's HTTP and network RBAC filters.

use std::sync::Arc;

use trireme_proxy_core::config::{
    AccessAction, AccessMatch, AccessPolicy, AccessRules, NetworkAuthzFilter, PathMatch,
    ShadowRules,
};

use super::error::{ErrorContext, ParseResult, each, invalid_field, reason, unsupported};
use super::value::cidr;
use super::{matcher, route};
use crate::pb::envoy::config::rbac::v3 as proto;
use crate::pb::envoy::r#type::matcher::v3::{PathMatcher, path_matcher};

/// Exclusive upper bound for port numbers.
const PORT_LIMIT: u32 = 1 << 16;

/// Parses the two rule sets of an Envoy RBAC filter. The returned list has the `shadow` (dry-run) rules first and the
/// `enforced` rules second. `prefix` is the stat prefix of the shadow rules.
pub(super) fn parse_filters(
    enforced: Option<&proto::Rbac>,
    shadow: Option<&proto::Rbac>,
    prefix: &str,
) -> ParseResult<Vec<NetworkAuthzFilter>> {
    let shadow = shadow.map(rules).transpose().at("shadow_rules")?;
    let shadow = shadow.map(|rules| {
        NetworkAuthzFilter::Shadow(Arc::new(ShadowRules {
            prefix: prefix.into(),
            rules,
        }))
    });
    let enforced = enforced.map(rules).transpose().at("rules")?;
    Ok(shadow
        .into_iter()
        .chain(enforced.map(Arc::new).map(NetworkAuthzFilter::Rules))
        .collect())
}

fn rules(message: &proto::Rbac) -> ParseResult<AccessRules> {
    use proto::rbac::Action;
    let action = match Action::try_from(message.action) {
        Ok(Action::Allow) => AccessAction::Allow,
        Ok(Action::Deny) => AccessAction::Deny,
        Ok(Action::Log) => AccessAction::Log,
        Err(_) => {
            return Err(invalid_field(
                "action",
                format!("unknown enum value {}", message.action),
            ));
        }
    };
    let mut policies = Vec::with_capacity(message.policies.len());
    for (name, policy) in &message.policies {
        policies.push(self::policy(name, policy).at(&format!("policies[{name}]"))?);
    }
    Ok(AccessRules::new(action, policies))
}

fn policy(name: &str, message: &proto::Policy) -> ParseResult<AccessPolicy> {
    unsupported(message.condition.is_some(), "condition")?;
    unsupported(message.checked_condition.is_some(), "checked_condition")?;
    if message.permissions.is_empty() {
        return Err(invalid_field("permissions", "must not be empty"));
    }
    if message.principals.is_empty() {
        return Err(invalid_field("principals", "must not be empty"));
    }
    Ok(AccessPolicy {
        name: name.into(),
        permissions: each("permissions", &message.permissions, permission)?,
        principals: each("principals", &message.principals, principal)?,
    })
}

fn any(value: bool) -> ParseResult<AccessMatch> {
    match value {
        true => Ok(AccessMatch::Any),
        false => Err(invalid_field("any", "must be true")),
    }
}

fn path(message: &PathMatcher) -> ParseResult<AccessMatch> {
    match &message.rule {
        Some(path_matcher::Rule::Path(path)) => {
            Ok(AccessMatch::Path(matcher::string(path).at("path")?))
        }
        None => Err(invalid_field("path", "is required")),
    }
}

fn permission(message: &proto::Permission) -> ParseResult<AccessMatch> {
    use proto::permission::Rule;
    let all = |field: &str, set: &proto::permission::Set| {
        if set.rules.is_empty() {
            return Err(invalid_field("rules", "must not be empty")).at(field);
        }
        each("rules", &set.rules, permission).at(field)
    };
    Ok(match &message.rule {
        Some(Rule::AndRules(set)) => AccessMatch::All(all("and_rules", set)?),
        Some(Rule::OrRules(set)) => AccessMatch::OneOf(all("or_rules", set)?),
        Some(Rule::NotRule(rule)) => AccessMatch::Not(Box::new(permission(rule).at("not_rule")?)),
        Some(Rule::Any(given)) => any(*given)?,
        Some(Rule::Header(header)) => AccessMatch::Header(matcher::header(header).at("header")?),
        Some(Rule::UrlPath(message)) => path(message).at("url_path")?,
        Some(Rule::UriTemplate(template)) => {
            let read = route::template(template.typed_config.as_ref()).at("uri_template")?;
            match read {
                PathMatch::Template(template) => AccessMatch::PathTemplate(template),
                _ => return Err(invalid_field("uri_template", "must be a template")),
            }
        }
        Some(Rule::DestinationIp(range)) => {
            AccessMatch::DestinationAddress(cidr(range).at("destination_ip")?)
        }
        Some(Rule::DestinationPort(port)) if *port < PORT_LIMIT => {
            AccessMatch::DestinationPorts(*port, port + 1)
        }
        Some(Rule::DestinationPort(port)) => {
            return Err(invalid_field(
                "destination_port",
                format!("{port} is not a valid port"),
            ));
        }
        Some(Rule::DestinationPortRange(range)) => {
            let bound = |value: i32| {
                u32::try_from(value)
                    .ok()
                    .filter(|bound| *bound <= PORT_LIMIT)
            };
            match (bound(range.start), bound(range.end)) {
                (Some(start), Some(end)) if start < end => {
                    AccessMatch::DestinationPorts(start, end)
                }
                _ => {
                    return Err(invalid_field(
                        "destination_port_range",
                        "must be a valid port range with start less than end",
                    ));
                }
            }
        }
        Some(Rule::RequestedServerName(name)) => {
            AccessMatch::ServerName(matcher::string(name).at("requested_server_name")?)
        }
        #[allow(deprecated)]
        Some(Rule::Metadata(expected)) => {
            AccessMatch::Metadata(matcher::metadata(expected).at("metadata")?)
        }
        Some(Rule::SourcedMetadata(_) | Rule::Matcher(_)) => {
            return Err(reason(
                "sourced metadata and matchers are not supported by this proxy",
            ));
        }
        None => return Err(reason("must specify a rule")),
    })
}

fn principal(message: &proto::Principal) -> ParseResult<AccessMatch> {
    use proto::principal::Identifier;
    let all = |field: &str, set: &proto::principal::Set| {
        if set.ids.is_empty() {
            return Err(invalid_field("ids", "must not be empty")).at(field);
        }
        each("ids", &set.ids, principal).at(field)
    };
    #[allow(deprecated)]
    Ok(match &message.identifier {
        Some(Identifier::AndIds(set)) => AccessMatch::All(all("and_ids", set)?),
        Some(Identifier::OrIds(set)) => AccessMatch::OneOf(all("or_ids", set)?),
        Some(Identifier::NotId(id)) => AccessMatch::Not(Box::new(principal(id).at("not_id")?)),
        Some(Identifier::Any(value)) => any(*value)?,
        Some(Identifier::Authenticated(authenticated)) => {
            let name = authenticated.principal_name.as_ref().map(matcher::string);
            AccessMatch::Authenticated(name.transpose().at("authenticated.principal_name")?)
        }
        // `source_ip` is the deprecated name for `direct_remote_ip`.
        Some(Identifier::SourceIp(range)) => AccessMatch::PeerAddress(cidr(range).at("source_ip")?),
        Some(Identifier::DirectRemoteIp(range)) => {
            AccessMatch::PeerAddress(cidr(range).at("direct_remote_ip")?)
        }
        Some(Identifier::RemoteIp(range)) => {
            AccessMatch::ClientAddress(cidr(range).at("remote_ip")?)
        }
        Some(Identifier::Header(header)) => {
            AccessMatch::Header(matcher::header(header).at("header")?)
        }
        Some(Identifier::UrlPath(message)) => path(message).at("url_path")?,
        Some(Identifier::Metadata(expected)) => {
            AccessMatch::Metadata(matcher::metadata(expected).at("metadata")?)
        }
        Some(
            Identifier::SourcedMetadata(_) | Identifier::FilterState(_) | Identifier::Custom(_),
        ) => {
            return Err(reason(
                "sourced metadata, filter states and extensions are not supported by this proxy",
            ));
        }
        None => return Err(reason("must specify an identifier")),
    })
}
