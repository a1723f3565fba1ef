#!/usr/bin/env python3
"""Generates envoy.txt: the fields and enum values of the Envoy messages that Trireme reads or writes.

The input is the .proto files of the Envoy API and its imports, all included in the envoy-types crate. A field whose
message type is not listed below is kept as raw bytes, so its presence can still be detected, and an enum nested in such
a message is an integer. To access the fields of another message, add it below, rerun this script and review the diff:

    python3 proto/envoy/generate.py envoy-types-0.7.7/proto > proto/envoy/envoy.txt
"""

import pathlib
import re
import sys

# Nested messages and enums are included automatically.
MESSAGES = {
    "envoy.config.accesslog.v3":
        "AccessLog AccessLogFilter AndFilter ComparisonFilter DurationFilter HeaderFilter OrFilter ResponseFlagFilter "
        "StatusCodeFilter",
    "envoy.config.bootstrap.v3": "Admin Bootstrap",
    "envoy.config.cluster.v3":
        "CircuitBreakers Cluster Filter LoadBalancingPolicy OutlierDetection UpstreamConnectionOptions",
    "envoy.config.common.matcher.v3": "HttpHeadersMatch MatchPredicate",
    "envoy.config.core.v3":
        "Address AggregatedConfigSource BackoffStrategy BindConfig BuildVersion CidrRange ConfigSource ControlPlane "
        "DataSource EnvoyInternalAddress Extension GrpcService HeaderValue HeaderValueOption HealthCheck "
        "HealthStatusSet Http1ProtocolOptions Http2ProtocolOptions Http3ProtocolOptions HttpProtocolOptions "
        "HttpService HttpUri KeepaliveSettings Locality Metadata Node Pipe ProxyProtocolConfig QueryParameter "
        "RetryPolicy RuntimeDouble "
        "RuntimeFractionalPercent RuntimeUInt32 SchemeHeaderTransformation SelfConfigSource SocketAddress "
        "SubstitutionFormatString TcpKeepalive TransportSocket TypedExtensionConfig UpstreamHttpProtocolOptions",
    "envoy.config.endpoint.v3":
        "ClusterLoadAssignment Endpoint LbEndpoint LedsClusterLocalityConfig LocalityLbEndpoints",
    "envoy.config.listener.v3":
        "AdditionalAddress ApiListener Filter FilterChain FilterChainMatch Listener ListenerFilter "
        "ListenerFilterChainMatchPredicate",
    "envoy.config.ratelimit.v3": "RateLimitServiceConfig",
    "envoy.config.rbac.v3": "Permission Policy Principal RBAC",
    "envoy.config.route.v3":
        "ClusterSpecifierPlugin CorsPolicy Decorator DirectResponseAction FilterAction FilterConfig HeaderMatcher "
        "HedgePolicy NonForwardingAction QueryParameterMatcher RateLimit RedirectAction RetryPolicy Route RouteAction "
        "RouteConfiguration RouteMatch Tracing VirtualHost WeightedCluster",
    "envoy.config.trace.v3": "OpenTelemetryConfig Tracing",
    "envoy.extensions.access_loggers.file.v3": "FileAccessLog",
    "envoy.extensions.access_loggers.stream.v3": "StderrAccessLog StdoutAccessLog",
    "envoy.extensions.common.ratelimit.v3": "LocalRateLimitDescriptor RateLimitDescriptor",
    "envoy.extensions.filters.common.fault.v3": "FaultDelay",
    "envoy.extensions.filters.http.cors.v3": "Cors CorsPolicy",
    "envoy.extensions.filters.http.ext_authz.v3":
        "AuthorizationRequest AuthorizationResponse BufferSettings ExtAuthz HttpService",
    "envoy.extensions.filters.http.fault.v3": "FaultAbort HTTPFault",
    "envoy.extensions.filters.http.grpc_stats.v3": "FilterConfig",
    "envoy.extensions.filters.http.grpc_web.v3": "GrpcWeb",
    "envoy.extensions.filters.http.jwt_authn.v3":
        "JwtAuthentication JwtClaimToHeader JwtHeader JwtProvider JwtRequirement JwtRequirementAndList "
        "JwtRequirementOrList RequirementRule",
    "envoy.extensions.filters.http.local_ratelimit.v3": "LocalRateLimit",
    "envoy.extensions.filters.http.ratelimit.v3": "RateLimit RateLimitPerRoute",
    "envoy.extensions.filters.http.rbac.v3": "RBAC RBACPerRoute",
    "envoy.extensions.filters.http.router.v3": "Router",
    "envoy.extensions.filters.listener.http_inspector.v3": "HttpInspector",
    "envoy.extensions.filters.listener.original_dst.v3": "OriginalDst",
    "envoy.extensions.filters.listener.original_src.v3": "OriginalSrc",
    "envoy.extensions.filters.listener.proxy_protocol.v3": "ProxyProtocol",
    "envoy.extensions.filters.listener.tls_inspector.v3": "TlsInspector",
    "envoy.extensions.filters.network.ext_authz.v3": "ExtAuthz",
    "envoy.extensions.filters.network.http_connection_manager.v3":
        "HttpConnectionManager HttpFilter LocalReplyConfig Rds RequestIDExtension ResponseMapper ScopedRoutes",
    "envoy.extensions.filters.network.rbac.v3": "RBAC",
    "envoy.extensions.filters.network.sni_cluster.v3": "SniCluster",
    "envoy.extensions.filters.network.tcp_proxy.v3": "TcpProxy",
    "envoy.extensions.http.header_formatters.preserve_case.v3": "PreserveCaseFormatterConfig",
    "envoy.extensions.load_balancing_policies.cluster_provided.v3": "ClusterProvided",
    "envoy.extensions.load_balancing_policies.common.v3": "ConsistentHashingLbConfig LocalityLbConfig SlowStartConfig",
    "envoy.extensions.load_balancing_policies.least_request.v3": "LeastRequest",
    "envoy.extensions.load_balancing_policies.maglev.v3": "Maglev",
    "envoy.extensions.load_balancing_policies.random.v3": "Random",
    "envoy.extensions.load_balancing_policies.ring_hash.v3": "RingHash",
    "envoy.extensions.load_balancing_policies.round_robin.v3": "RoundRobin",
    "envoy.extensions.load_balancing_policies.wrr_locality.v3": "WrrLocality",
    "envoy.extensions.path.match.uri_template.v3": "UriTemplateMatchConfig",
    "envoy.extensions.retry.host.previous_hosts.v3": "PreviousHostsPredicate",
    "envoy.extensions.retry.priority.previous_priorities.v3": "PreviousPrioritiesConfig",
    "envoy.extensions.transport_sockets.proxy_protocol.v3": "ProxyProtocolUpstreamTransport",
    "envoy.extensions.transport_sockets.raw_buffer.v3": "RawBuffer",
    "envoy.extensions.transport_sockets.tls.v3":
        "CertificateValidationContext CommonTlsContext DownstreamTlsContext GenericSecret SdsSecretConfig Secret "
        "SubjectAltNameMatcher TlsCertificate TlsParameters TlsSessionTicketKeys UpstreamTlsContext",
    "envoy.extensions.upstreams.http.v3": "HttpProtocolOptions",
    "envoy.extensions.upstreams.tcp.v3": "TcpProtocolOptions",
    "envoy.service.auth.v3": "AttributeContext CheckRequest CheckResponse DeniedHttpResponse OkHttpResponse",
    "envoy.service.discovery.v3":
        "DeltaDiscoveryRequest DeltaDiscoveryResponse DiscoveryRequest DiscoveryResponse Resource",
    "envoy.service.ratelimit.v3": "RateLimitRequest RateLimitResponse",
    "envoy.type.matcher.v3":
        "DoubleMatcher ListMatcher ListStringMatcher MetadataMatcher OrMatcher PathMatcher RegexMatchAndSubstitute "
        "RegexMatcher StringMatcher ValueMatcher",
    "envoy.type.tracing.v3": "CustomTag",
    "envoy.type.v3":
        "DoubleRange FractionalPercent HashPolicy HttpStatus Int32Range Int64Range Percent SemanticVersion TokenBucket",
    "google.rpc": "Status",
}

SERVICES = {"envoy.service.discovery.v3.AggregatedDiscoveryService"}

# The protobuf well-known types.
WELL_KNOWN = """package google.protobuf
message Any
 1 type_url string
 2 value bytes
message BoolValue
 1 value bool
message BytesValue
 1 value bytes
message DoubleValue
 1 value double
message Duration
 1 seconds int64
 2 nanos int32
message Empty
message FloatValue
 1 value float
message Int32Value
 1 value int32
message Int64Value
 1 value int64
message ListValue
 1 values []Value
enum NullValue
 0 NULL_VALUE
message StringValue
 1 value string
message Struct
 1 fields {}Value
message Timestamp
 1 seconds int64
 2 nanos int32
message UInt32Value
 1 value uint32
message UInt64Value
 1 value uint64
message Value
 1 null_value NullValue of kind
 2 number_value double of kind
 3 string_value string of kind
 4 bool_value bool of kind
 5 struct_value Struct of kind
 6 list_value ListValue of kind"""

SCALARS = set("double float int32 int64 uint32 uint64 sint32 sint64 fixed32 fixed64 sfixed32 sfixed64 bool string bytes"
              .split())
TOKEN = re.compile(r'//[^\n]*|/\*.*?\*/|("(?:[^"\\]|\\.)*"|\'(?:[^\'\\]|\\.)*\'|[\w.]+|[^\w\s])', re.S)

# Full name -> fields (number, name, container, type, oneof, deprecated), values (number, name), or methods.
messages, enums, services = {}, {}, {}


class Reader:
    """Token-based parser for one .proto file."""

    def __init__(self, text):
        self.tokens = [match.group(1) for match in TOKEN.finditer(text) if match.group(1)]
        self.at = 0

    def take(self, expected=None):
        token = self.tokens[self.at]
        assert expected in (None, token), f"expected {expected}, found {token}"
        self.at += 1
        return token

    def peek(self, ahead=0):
        return self.tokens[self.at + ahead]

    def block(self):
        """Consumes a bracketed block and returns its tokens."""
        begin, depth = self.at, 0
        while True:
            token = self.take()
            depth += (token in "{[(") - (token in "}])")
            if depth == 0:
                return self.tokens[begin:self.at]

    def statement(self):
        while self.peek() != ";":
            if self.peek() in "{[(":
                self.block()
            else:
                self.take()
        self.take(";")

    def number_and_options(self):
        self.take("=")
        sign = -1 if self.peek() == "-" and self.take() else 1
        number = sign * int(self.take(), 0)
        options = self.block() if self.peek() == "[" else []
        self.take(";")
        return number, "deprecated = true" in " ".join(options)

    def file(self):
        package = ""
        while self.at < len(self.tokens):
            if self.peek() == "package":
                self.take()
                package = self.take()
                self.take(";")
            elif not self.definition(package):
                self.statement()

    def definition(self, scope):
        """Parses a message, enum, service or extension. Returns False if none starts at the current token."""
        keyword = self.peek()
        if keyword not in ("message", "enum", "service", "extend") or self.peek(2) != "{":
            return False
        self.take()
        name = f"{scope}.{self.take()}"
        if keyword == "extend":
            self.block()
            return True
        self.take("{")
        {"message": self.message, "enum": self.enum, "service": self.service}[keyword](name)
        self.take("}")
        return True

    def message(self, name, oneof=None):
        fields = messages.setdefault(name, [])
        while self.peek() != "}":
            if self.peek() in ("option", "reserved", "extensions", ";"):
                self.statement()
            elif self.peek() == "oneof" and self.peek(2) == "{":
                self.take()
                inner = self.take()
                self.take("{")
                self.message(name, inner)
                self.take("}")
            elif not self.definition(name):
                self.field(fields, oneof)

    def field(self, fields, oneof):
        container = ""
        if self.peek() in ("repeated", "optional"):
            container = {"repeated": "[]", "optional": "?"}[self.take()]
        kind = self.take()
        if kind == "map":
            self.take("<")
            container = "{" + self.take().replace("string", "") + "}"
            self.take(",")
            kind = self.take()
            self.take(">")
        name = self.take()
        number, deprecated = self.number_and_options()
        fields.append((number, name, container, kind, oneof, deprecated))

    def enum(self, name):
        values = enums.setdefault(name, [])
        while self.peek() != "}":
            if self.peek() in ("option", "reserved", ";"):
                self.statement()
            else:
                value = self.take()
                number, deprecated = self.number_and_options()
                values.append((number, value, deprecated))

    def service(self, name):
        methods = services.setdefault(name, [])
        while self.peek() != "}":
            if self.peek() != "rpc":
                self.statement()
                continue
            self.take()
            method = self.take()
            request = self.block()[1:-1]
            self.take("returns")
            response = self.block()[1:-1]
            self.block() if self.peek() == "{" else self.take(";")
            methods.append((method, request, response))


def resolve(scope, name):
    """Returns the full name of a type, searching from the innermost scope outwards."""
    if name in SCALARS:
        return name
    if name.startswith("google.protobuf."):
        return name
    while scope:
        full = f"{scope}.{name}"
        if full in messages or full in enums:
            return full
        scope = scope.rpartition(".")[0]
    assert name in messages or name in enums, name
    return name


def split(full):
    """Splits a full name into the package and the remainder."""
    package = re.match(r"[a-z0-9_.]+(?=\.[A-Z])", full).group(0)
    return package, full[len(package) + 1:]


def short(package, full):
    """Returns a type name relative to the given package."""
    return full[len(package) + 1:] if full.startswith(package + ".") and split(full)[0] == package else full


for path in sorted(pathlib.Path(sys.argv[1]).rglob("*.proto")):
    Reader(path.read_text()).file()

included = set()
for package, names in MESSAGES.items():
    for name in names.split():
        assert f"{package}.{name}" in messages, f"unknown message {package}.{name}"
for full in list(messages) + list(enums):
    package, name = split(full)
    if name.split(".")[0] in MESSAGES.get(package, "").split():
        included.add(full)
for full in list(included):
    kinds = [resolve(full, field[3]) for field in messages.get(full, [])]
    included |= {kind for kind in kinds if kind in enums and "." not in split(kind)[1]}

print(WELL_KNOWN)
last = "google.protobuf"
for full in sorted(included, key=split):
    package, name = split(full)
    if package != last:
        print(f"package {package}")
        last = package
    if full in enums:
        print(f"enum {name}")
        for number, value, deprecated in enums[full]:
            print(f" {number} {value}" + " deprecated" * deprecated)
        continue
    print(f"message {name}")
    for number, field, container, kind, oneof, deprecated in messages[full]:
        kind = resolve(full, kind)
        kind = "int32" if kind in enums and kind not in included else short(package, kind)
        print(f" {number} {field} {container}{kind}" + (f" of {oneof}" if oneof else "") + " deprecated" * deprecated)
for service in sorted(SERVICES):
    package, name = split(service)
    print(f"package {package}")
    print(f"service {name}")
    for method, request, response in services[service]:
        sides = [("stream " if side[0] == "stream" else "") + side[-1] for side in (request, response)]
        print(f" {method} {sides[0]} -> {sides[1]}")
