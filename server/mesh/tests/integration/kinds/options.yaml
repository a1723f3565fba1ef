# Sets every mesh option to a non-default value, followed by objects that make the effect of each option observable.
rootNamespace: default
trustDomain: example.test
trustDomainAliases: [old.test]
meshMTLS: {minProtocolVersion: TLSV1_3}
tlsDefaults: {minProtocolVersion: TLSV1_3}
enableAutoMtls: false
outboundTrafficPolicy: {mode: ALLOW_ANY, egressProxy: {host: bare.default.svc.cluster.local, port: {number: 80}}}
connectTimeout: 3s
protocolDetectionTimeout: 2s
defaultHttpRetryPolicy: {attempts: 5}
h2UpgradePolicy: UPGRADE
localityLbSetting: {enabled: false}
tcpKeepalive: {probes: 3}
accessLogFile: /dev/stderr
accessLogEncoding: JSON
accessLogFormat: '{"code": "%RESPONSE_CODE%"}'
defaultServiceExportTo: [default, istio-system]
defaultVirtualServiceExportTo: [.]
defaultDestinationRuleExportTo: [.]
pathNormalization: {normalization: MERGE_SLASHES}
defaultConfig:
  gatewayTopology: {numTrustedProxies: 1, forwardClientCertDetails: FORWARD_ONLY, proxyProtocol: {}}
  proxyMetadata: {ISTIO_META_HTTP10: '1', SECRET_TTL: 1h}
  tracing: {sampling: 5}
defaultProviders: {tracing: [spans], accessLogging: [envoy, lines, fields]}
extensionProviders:
- {name: lines, envoyFileAccessLog: {path: /dev/stderr, logFormat: {text: '%DURATION%'}}}
- {name: fields, envoyFileAccessLog: {logFormat: {labels: {time: '%DURATION%'}}}}
- name: spans
  opentelemetry: {service: bare.default.svc.cluster.local, port: 80, maxTagLength: 9, http: {path: /spans, timeout: 1s, headers: [{name: a, value: b}]}}
- {name: grpc, envoyExtAuthzGrpc: {service: bare.default.svc.cluster.local, port: 90, timeout: 1s, failOpen: true}}
- name: http
  envoyExtAuthzHttp:
    service: default/bare.default.svc.cluster.local
    port: 80
    statusOnError: '503'
    pathPrefix: /check
    includeRequestBodyInCheck: {maxRequestBytes: 9, allowPartialMessage: true, packAsBytes: true}
    includeRequestHeadersInCheck: [a]
    includeAdditionalHeadersInCheck: {b: c}
    headersToUpstreamOnAllow: [d]
    headersToDownstreamOnDeny: [e]
    headersToDownstreamOnAllow: [f]
---
kind: Gateway
metadata: {name: gate}
spec: {selector: {istio: ingressgateway}, servers: [{port: {number: 80, name: http, protocol: HTTP}, hosts: ['*']}, {port: {number: 443, name: https, protocol: HTTPS}, hosts: ['*'], tls: {mode: SIMPLE, credentialName: c}}]}
---
kind: AuthorizationPolicy
metadata: {name: grpc}
spec: {action: CUSTOM, provider: {name: grpc}, rules: [{}]}
---
kind: AuthorizationPolicy
metadata: {name: http}
spec: {action: CUSTOM, provider: {name: http}, rules: [{}]}
---
kind: VirtualService
metadata: {name: v}
spec: {hosts: [a.test], gateways: [gate], http: [{route: [{destination: {host: web}}]}]}
---
kind: DestinationRule
metadata: {name: far, namespace: away}
spec: {host: far, trafficPolicy: {loadBalancer: {simple: RANDOM}}}
---
kind: DestinationRule
metadata: {name: web}
spec: {host: web, trafficPolicy: {outlierDetection: {consecutive5xxErrors: 1}}}
---
kind: Pods
metadata: {name: elsewhere}
labels: {app: web, istio-locality: us}
addresses: [10.42.0.9]
