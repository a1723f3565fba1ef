# One route attached to two Gateways. The ingress gateway serves the first; the second gets a dedicated proxy.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: shared}
spec: {gatewayClassName: trireme, listeners: [{name: http, port: 80, protocol: HTTP, hostname: api.example.com}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: own}
spec: {gatewayClassName: istio, listeners: [{name: http, port: 8088, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: answers}
spec:
  parentRefs: [{name: shared}, {name: own}]
  rules:
  - matches: [{path: {value: /answer}}]
    filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /status}}}]
    backendRefs: [{name: service-b, port: 80}]
