//! Short aliases for Envoy's protobuf modules, and constructors for common small messages.

use trireme_model::istio::{Percent, StringMatch};

pub use trireme_proxy_xds::pb::envoy::config::accesslog::v3 as accesslog;
pub use trireme_proxy_xds::pb::envoy::config::cluster::v3 as cluster;
pub use trireme_proxy_xds::pb::envoy::config::common::matcher::v3 as predicate;
pub use trireme_proxy_xds::pb::envoy::config::core::v3 as core;
pub use trireme_proxy_xds::pb::envoy::config::endpoint::v3 as endpoint;
pub use trireme_proxy_xds::pb::envoy::config::listener::v3 as listener;
pub use trireme_proxy_xds::pb::envoy::config::rbac::v3 as rbac;
pub use trireme_proxy_xds::pb::envoy::config::route::v3 as route;
pub use trireme_proxy_xds::pb::envoy::extensions;
pub use trireme_proxy_xds::pb::envoy::extensions::filters::network::http_connection_manager::v3 as hcm;
pub use trireme_proxy_xds::pb::envoy::extensions::filters::network::tcp_proxy::v3::TcpProxy;
pub use trireme_proxy_xds::pb::envoy::extensions::transport_sockets::tls::v3 as tls;
pub use trireme_proxy_xds::pb::envoy::extensions::upstreams::http::v3 as upstream;
pub use trireme_proxy_xds::pb::envoy::r#type::matcher::v3 as matcher;
pub use trireme_proxy_xds::pb::envoy::r#type::v3 as kind;
pub use trireme_proxy_xds::pb::google::protobuf;

pub fn uint(value: u32) -> Option<protobuf::UInt32Value> {
    Some(protobuf::UInt32Value { value })
}

pub fn boolean(value: bool) -> Option<protobuf::BoolValue> {
    Some(protobuf::BoolValue { value })
}

pub fn duration(length: impl Into<std::time::Duration>) -> Option<protobuf::Duration> {
    let length = length.into();
    Some(protobuf::Duration {
        seconds: i64::try_from(length.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(length.subsec_nanos()).unwrap_or(0),
    })
}

/// Returns a zero duration, which Envoy interprets as no timeout.
pub fn no_timeout() -> Option<protobuf::Duration> {
    duration(std::time::Duration::ZERO)
}

pub fn address(address: &str, port: u32) -> core::Address {
    use core::address::Address;
    let inner = match address.strip_prefix("unix://") {
        Some(path) => Address::Pipe(core::Pipe {
            path: path.to_owned(),
            ..core::Pipe::default()
        }),
        None => Address::SocketAddress(core::SocketAddress {
            address: address.to_owned(),
            port_specifier: Some(core::socket_address::PortSpecifier::PortValue(port)),
            ..core::SocketAddress::default()
        }),
    };
    core::Address {
        address: Some(inner),
    }
}

/// Returns a config source that uses the existing ADS stream.
pub fn ads() -> core::ConfigSource {
    core::ConfigSource {
        resource_api_version: core::ApiVersion::V3 as i32,
        initial_fetch_timeout: no_timeout(),
        config_source_specifier: Some(core::config_source::ConfigSourceSpecifier::Ads(
            core::AggregatedConfigSource {},
        )),
        ..core::ConfigSource::default()
    }
}

/// Converts a percentage to a `FractionalPercent` with a precision of 0.0001%.
pub fn fractional_percent(percent: &Percent) -> kind::FractionalPercent {
    kind::FractionalPercent {
        numerator: (percent.value.clamp(0.0, 100.0) * 10_000.0).round() as u32,
        denominator: kind::fractional_percent::DenominatorType::Million as i32,
    }
}

pub fn hundred_percent() -> kind::FractionalPercent {
    kind::FractionalPercent {
        numerator: 100,
        denominator: kind::fractional_percent::DenominatorType::Hundred as i32,
    }
}

pub fn runtime_fraction(share: kind::FractionalPercent) -> Option<core::RuntimeFractionalPercent> {
    Some(core::RuntimeFractionalPercent {
        default_value: Some(share),
        ..core::RuntimeFractionalPercent::default()
    })
}

/// Converts an Istio string match. Returns `None` if it matches every string.
pub fn string_match(text: &StringMatch) -> Option<matcher::StringMatcher> {
    use matcher::string_matcher::MatchPattern;
    let pattern = match text {
        StringMatch::Present => return None,
        StringMatch::Exact(text) => MatchPattern::Exact(text.clone()),
        StringMatch::Prefix(text) => MatchPattern::Prefix(text.clone()),
        StringMatch::Regex(text) if text == "*" => return None,
        StringMatch::Regex(text) => MatchPattern::SafeRegex(regex(text)),
    };
    Some(matcher::StringMatcher {
        match_pattern: Some(pattern),
        ..matcher::StringMatcher::default()
    })
}

pub fn exact(text: &str) -> matcher::StringMatcher {
    matcher::StringMatcher {
        match_pattern: Some(matcher::string_matcher::MatchPattern::Exact(
            text.to_owned(),
        )),
        ..matcher::StringMatcher::default()
    }
}

pub fn regex(text: &str) -> matcher::RegexMatcher {
    matcher::RegexMatcher {
        regex: text.to_owned(),
        ..matcher::RegexMatcher::default()
    }
}

/// Builds a network filter with a typed configuration.
pub fn network_filter<M: prost::Message + prost::Name>(name: &str, config: &M) -> listener::Filter {
    listener::Filter {
        name: name.to_owned(),
        config_type: Some(listener::filter::ConfigType::TypedConfig(
            trireme_proxy_xds::pack(config),
        )),
    }
}

/// Builds an HTTP filter with a typed configuration.
pub fn http_filter<M: prost::Message + prost::Name>(name: &str, config: &M) -> hcm::HttpFilter {
    hcm::HttpFilter {
        name: name.to_owned(),
        config_type: Some(hcm::http_filter::ConfigType::TypedConfig(
            trireme_proxy_xds::pack(config),
        )),
        ..hcm::HttpFilter::default()
    }
}

pub fn cidr(text: &str) -> Option<core::CidrRange> {
    let (address, length) = match text.split_once('/') {
        Some((address, length)) => (address, length.parse().ok()?),
        None => (text, if text.contains(':') { 128 } else { 32 }),
    };
    address.parse::<std::net::IpAddr>().ok()?;
    Some(core::CidrRange {
        address_prefix: address.to_owned(),
        prefix_len: uint(length),
    })
}

pub fn text_match(pattern: matcher::string_matcher::MatchPattern) -> matcher::StringMatcher {
    matcher::StringMatcher {
        match_pattern: Some(pattern),
        ..matcher::StringMatcher::default()
    }
}

/// Converts an Istio pattern to a matcher: exact, `prefix*`, `*suffix`, or `*` for any non-empty value.
pub fn wildcard_match(value: &str) -> matcher::StringMatcher {
    use matcher::string_matcher::MatchPattern;
    text_match(
        match (value, value.strip_suffix('*'), value.strip_prefix('*')) {
            ("*", ..) => MatchPattern::SafeRegex(regex(".+")),
            (_, Some(start), _) => MatchPattern::Prefix(start.to_owned()),
            (_, _, Some(end)) => MatchPattern::Suffix(end.to_owned()),
            _ => MatchPattern::Exact(value.to_owned()),
        },
    )
}

/// Escapes a string so that, as a regular expression, it matches only itself.
pub fn escape_regex(text: &str) -> String {
    let mut pattern = String::with_capacity(text.len());
    for ch in text.chars() {
        if r"\.+*?()|[]{}^$".contains(ch) {
            pattern.push('\\');
        }
        pattern.push(ch);
    }
    pattern
}

/// Converts a pattern in which `*` matches anything to a regular expression.
pub fn wildcard_regex(text: &str) -> String {
    text.split('*')
        .map(escape_regex)
        .collect::<Vec<_>>()
        .join(".*")
}

/// Builds a `:path` header matcher for a regular expression, ignoring the query string. If `matches` is false, the
/// match is inverted.
pub fn path_header(pattern: &str, matches: bool) -> route::HeaderMatcher {
    let with_query = StringMatch::Regex(format!(r"(?:{pattern})(?:\?.*)?"));
    route::HeaderMatcher {
        name: ":path".to_owned(),
        invert_match: !matches,
        header_match_specifier: string_match(&with_query)
            .map(route::header_matcher::HeaderMatchSpecifier::StringMatch),
        ..route::HeaderMatcher::default()
    }
}

pub fn inline(text: &str) -> core::DataSource {
    core::DataSource {
        specifier: Some(core::data_source::Specifier::InlineString(text.to_owned())),
        ..core::DataSource::default()
    }
}

/// Modifies the configuration of a network filter if it is of type `M`.
pub fn edit<M: prost::Message + prost::Name + Default>(
    filter: &mut listener::Filter,
    change: impl FnOnce(&mut M),
) {
    if let Some(listener::filter::ConfigType::TypedConfig(any)) = &mut filter.config_type
        && let Ok(mut config) = trireme_proxy_xds::unpack::<M>(any)
    {
        change(&mut config);
        *any = trireme_proxy_xds::pack(&config);
    }
}

/// The name of the last HTTP filter, which forwards the request.
pub const ROUTER_FILTER: &str = "envoy.filters.http.router";

/// The name of the network filter that handles HTTP.
const HTTP_MANAGER: &str = "envoy.filters.network.http_connection_manager";

/// The name of the network filter that forwards a connection.
pub const TCP_PROXY: &str = "envoy.filters.network.tcp_proxy";

/// Wraps an HTTP connection manager in a network filter.
pub fn http(manager: &hcm::HttpConnectionManager) -> listener::Filter {
    network_filter(HTTP_MANAGER, manager)
}
