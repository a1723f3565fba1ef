# What the seeds refer to, besides `cluster.yaml`, and the bystander in namespace `away`.
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data:
  mesh: |
    defaultProviders: {tracing: [spans]}
    extensionProviders:
    - {name: spans, opentelemetry: {service: bare.default.svc.cluster.local, port: 90}}
    - {name: check, envoyExtAuthzGrpc: {service: bare.default.svc.cluster.local, port: 90}}
---
kind: Node
metadata: {name: node, labels: {topology.kubernetes.io/region: eu}}
spec: {}
---
kind: Pods
metadata: {name: shop-us}
labels: {app: shop, version: v2, istio-locality: us}
addresses: [10.42.1.2]
---
kind: Pods
metadata: {name: shop-asia}
labels: {app: shop, version: v2, istio-locality: asia}
addresses: [10.42.1.3]
---
kind: Gateway
metadata: {name: public, namespace: istio-system}
spec:
  selector: {istio: ingressgateway}
  servers:
  - {port: {number: 80, name: http, protocol: HTTP}, hosts: ['*']}
  - {port: {number: 9000, name: tcp, protocol: TCP}, hosts: ['*']}
  - {port: {number: 9443, name: tls, protocol: TLS}, hosts: ['*'], tls: {mode: PASSTHROUGH}}
---
kind: VirtualService
metadata: {name: far, namespace: away}
spec: {hosts: [far.test], gateways: [istio-system/public], http: [{route: [{destination: {host: far}}]}]}
---
kind: VirtualService
metadata: {name: child}
spec: {http: [{route: [{destination: {host: web}}]}]}
---
kind: VirtualService
metadata: {name: behind-seed}
spec: {hosts: [a.test], gateways: [seed], http: [{route: [{destination: {host: web}}]}]}
---
kind: ServiceEntry
metadata: {name: machines}
spec:
  hosts: [machines.test]
  location: MESH_INTERNAL
  resolution: STATIC
  ports: [{number: 80, name: http, protocol: HTTP}, {number: 443, name: tls, protocol: TLS}]
  workloadSelector: {labels: {app: machine}}
---
kind: EnvoyFilter
metadata: {name: other}
spec:
  priority: -1
  configPatches:
  - applyTo: HTTP_FILTER
    patch:
      operation: INSERT_BEFORE
      value:
        name: envoy.filters.http.local_ratelimit
        typed_config: {'@type': type.googleapis.com/envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit, stat_prefix: other}
---
kind: WorkloadEntry
metadata: {name: other}
spec: {address: 10.1.0.9, labels: {app: other}, ports: {tcp: 81}}
---
kind: DestinationRule
metadata: {name: originate}
spec: {host: b.test, trafficPolicy: {tls: {mode: ISTIO_MUTUAL}}}
