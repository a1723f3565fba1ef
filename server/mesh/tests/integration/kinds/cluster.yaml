# Three pods with sidecars, one without, the ingress gateway, and a placeholder CA that is never parsed.
kind: Namespace
metadata: {name: default}
spec: {}
---
kind: Namespace
metadata: {name: away, labels: {team: b}}
spec: {}
---
kind: Node
metadata: {name: node, labels: {topology.kubernetes.io/region: eu}}
spec: {}
---
kind: Secret
metadata: {name: istio-ca-secret, namespace: istio-system, annotations: {mesh.trireme.io/in-use: 'true'}}
data: {ca-cert.pem: YQ==, ca-key.pem: Yg==}
---
kind: Pods
metadata: {name: web}
labels: {app: web}
addresses: [10.42.0.1]
node: node
initContainers: [{name: istio-proxy}]
---
kind: Pods
metadata: {name: shop}
labels: {app: shop, version: v1}
addresses: [10.42.0.2]
node: node
initContainers: [{name: istio-proxy}]
---
kind: Pods
metadata: {name: far, namespace: away}
labels: {app: far}
addresses: [10.42.0.3]
node: node
initContainers: [{name: istio-proxy}]
---
kind: Pods
metadata: {name: bare}
labels: {app: bare}
addresses: [10.42.0.4]
node: node
---
kind: Pods
metadata: {name: gate, namespace: istio-system}
labels: {istio: ingressgateway}
addresses: [10.42.0.5]
node: node
---
kind: Service
metadata: {name: web}
spec: {clusterIP: 10.96.0.1, selector: {app: web}, ports: [{name: http, port: 80}]}
---
kind: Service
metadata: {name: shop}
spec: {clusterIP: 10.96.0.2, selector: {app: shop}, ports: [{name: http, port: 80, targetPort: 8080}, {name: http-admin, port: 81}, {name: tcp, port: 82}, {name: any, port: 83}]}
---
kind: Service
metadata: {name: far, namespace: away}
spec: {clusterIP: 10.96.0.3, selector: {app: far}, ports: [{name: http, port: 80}]}
---
kind: Service
metadata: {name: bare}
spec: {clusterIP: 10.96.0.4, selector: {app: bare}, ports: [{name: http, port: 80}, {name: grpc, port: 90}]}
---
kind: Service
metadata: {name: istio-ingressgateway, namespace: istio-system}
spec: {clusterIP: 10.96.0.5, selector: {istio: ingressgateway}, ports: [{name: http, port: 80, targetPort: 8080}, {name: https, port: 443, targetPort: 8443}]}
