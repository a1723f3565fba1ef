# Valid objects whose fields are varied. A kind has several where fields exclude each other.
kind: VirtualService
metadata: {name: seed}
spec:
  hosts: [shop]
  gateways: [mesh, istio-system/public]
  http: [{route: [{destination: {host: web}, weight: 1}, {destination: {host: bare, port: {number: 80}}, weight: 1}]}]
---
kind: VirtualService
metadata: {name: seed}
spec: {hosts: [shop], http: [{route: [{destination: {host: web}}], mirror: {host: web}, corsPolicy: {maxAge: 1s}}]}
---
kind: VirtualService
metadata: {name: seed}
spec: {hosts: [shop], http: [{redirect: {uri: /new}}]}
---
kind: VirtualService
metadata: {name: seed}
spec: {hosts: [shop], http: [{redirect: {authority: a.test}}]}
---
kind: VirtualService
metadata: {name: seed}
spec: {hosts: [shop], http: [{directResponse: {status: 200}}]}
---
kind: VirtualService
metadata: {name: seed}
spec: {hosts: [shop], http: [{delegate: {name: child}}]}
---
kind: VirtualService
metadata: {name: seed}
spec:
  hosts: [machines.test, other.test]
  gateways: [mesh, istio-system/public]
  tls: [{match: [{sniHosts: [machines.test]}], route: [{destination: {host: web}}]}]
---
kind: DestinationRule
metadata: {name: seed}
spec: {host: shop}
---
kind: DestinationRule
metadata: {name: seed}
spec: {host: bare, trafficPolicy: {loadBalancer: {simple: RANDOM}}}
---
kind: DestinationRule
metadata: {name: seed}
spec:
  host: shop
  workloadSelector: {matchLabels: {app: web}}
  trafficPolicy:
    outlierDetection: {splitExternalLocalOriginErrors: true}
    tls: {mode: MUTUAL, clientCertificate: $DIRECTORY/cert.pem, privateKey: $DIRECTORY/key.pem}
---
kind: Gateway
metadata: {name: seed}
spec:
  selector: {istio: ingressgateway}
  servers: [{port: {number: 443, name: https, protocol: HTTPS}, hosts: [a.test], tls: {mode: MUTUAL, credentialName: one}}]
---
kind: Gateway
metadata: {name: seed}
spec:
  selector: {istio: ingressgateway}
  servers:
  - port: {number: 443, name: https, protocol: HTTPS}
    hosts: [a.test]
    tls: {mode: MUTUAL, serverCertificate: $DIRECTORY/cert.pem, privateKey: $DIRECTORY/key.pem, caCertificates: $DIRECTORY/cert.pem}
---
kind: Gateway
metadata: {name: seed}
spec:
  selector: {istio: ingressgateway}
  servers:
  - port: {number: 443, name: https, protocol: HTTPS}
    hosts: [a.test]
    tls: {mode: SIMPLE, tlsCertificates: [{serverCertificate: $DIRECTORY/cert.pem, privateKey: $DIRECTORY/key.pem}]}
---
kind: Gateway
metadata: {name: seed}
spec:
  selector: {istio: ingressgateway}
  servers: [{port: {number: 443, name: https, protocol: HTTPS}, hosts: [a.test], tls: {mode: SIMPLE, credentialNames: [one]}}]
---
kind: Gateway
metadata: {name: seed}
spec: {selector: {istio: ingressgateway}, servers: [{port: {number: 80, name: http, protocol: HTTP}, hosts: [a.test]}]}
---
kind: ServiceEntry
metadata: {name: seed}
spec: {hosts: [b.test], location: MESH_INTERNAL, resolution: STATIC, ports: [{number: 80, name: http, protocol: HTTP}], endpoints: [{address: 10.1.0.1}]}
---
kind: ServiceEntry
metadata: {name: seed}
spec: {hosts: [b.test], resolution: DNS, ports: [{number: 443, name: tls, protocol: TLS}]}
---
kind: ServiceEntry
metadata: {name: seed}
spec: {hosts: [b.test], location: MESH_INTERNAL, resolution: STATIC, ports: [{number: 80, name: tcp, protocol: TCP}], workloadSelector: {labels: {app: other}}}
---
kind: WorkloadEntry
metadata: {name: seed}
spec: {address: 10.1.0.1, labels: {app: machine}}
---
kind: Sidecar
metadata: {name: seed}
spec: {workloadSelector: {labels: {app: shop}}, egress: [{hosts: ['*/*']}]}
---
kind: Sidecar
metadata: {name: seed}
spec:
  workloadSelector: {labels: {app: shop}}
  ingress: [{port: {number: 8080, name: http, protocol: HTTP}, defaultEndpoint: '127.0.0.1:80', captureMode: NONE}]
  egress: [{port: {number: 80, name: http, protocol: HTTP}, hosts: ['*/*']}]
---
kind: PeerAuthentication
metadata: {name: seed}
spec: {selector: {matchLabels: {app: shop}}, mtls: {mode: STRICT}}
---
kind: AuthorizationPolicy
metadata: {name: seed}
spec: {action: DENY, rules: [{}]}
---
kind: AuthorizationPolicy
metadata: {name: seed}
spec: {action: CUSTOM, provider: {name: check}, rules: [{}]}
---
kind: RequestAuthentication
metadata: {name: seed}
spec: {jwtRules: [{issuer: one, jwks: '{"keys":[{"kty":"oct","alg":"HS256","k":"YSBrZXk"}]}'}]}
---
kind: Telemetry
metadata: {name: seed}
spec: {}
---
kind: Telemetry
metadata: {name: seed}
spec:
  tracing: [{randomSamplingPercentage: 50}]
  metrics: [{overrides: [{disabled: true}]}]
---
kind: EnvoyFilter
metadata: {name: seed}
spec:
  configPatches:
  - applyTo: HTTP_FILTER
    patch:
      operation: INSERT_BEFORE
      value:
        name: envoy.filters.http.local_ratelimit
        typed_config: {'@type': type.googleapis.com/envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit, stat_prefix: limit}
---
kind: EnvoyFilter
metadata: {name: seed}
spec:
  configPatches:
  - applyTo: HTTP_ROUTE
    patch: {operation: MERGE, value: {route: {rate_limits: [{actions: [{remote_address: {}}]}]}}}
