# Services shared by the golden tests: a client, three versions of service-b, Bookinfo, and a server-first database.
apiVersion: v1
kind: Service
metadata: {name: service-b}
spec:
  clusterIP: 10.96.0.10
  selector: {app: hello}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
kind: Pods
metadata: {name: hello-v1}
labels: {app: hello, version: v1}
addresses: [10.42.1.1, 10.42.1.2]
node: node-1
---
kind: Pods
metadata: {name: hello-v2}
labels: {app: hello, version: v2}
addresses: [10.42.2.1]
node: node-2
---
apiVersion: v1
kind: Node
metadata: {name: node-1, labels: {topology.kubernetes.io/region: eu, topology.kubernetes.io/zone: a}}
---
apiVersion: v1
kind: Node
metadata: {name: node-2, labels: {topology.kubernetes.io/region: eu, topology.kubernetes.io/zone: b}}
---
apiVersion: v1
kind: Node
metadata: {name: node-3, labels: {topology.kubernetes.io/region: us, topology.kubernetes.io/zone: c}}
---
apiVersion: v1
kind: Service
metadata: {name: reviews}
spec:
  clusterIP: 10.96.0.20
  selector: {app: reviews}
  ports: [{name: http, port: 9080}]
---
kind: Pods
metadata: {name: reviews-v1}
labels: {app: reviews, version: v1}
addresses: [10.42.1.11]
node: node-1
---
kind: Pods
metadata: {name: reviews-v2}
labels: {app: reviews, version: v2}
addresses: [10.42.2.12]
node: node-2
---
kind: Pods
metadata: {name: reviews-v3}
labels: {app: reviews, version: v3}
addresses: [10.42.3.13]
node: node-3
---
apiVersion: v1
kind: Service
metadata: {name: ratings}
spec:
  clusterIP: 10.96.0.21
  selector: {app: ratings}
  ports: [{name: http, port: 9080}]
---
kind: Pods
metadata: {name: ratings-v1}
labels: {app: ratings, version: v1}
addresses: [10.42.1.21]
node: node-1
---
apiVersion: v1
kind: Service
metadata: {name: productpage}
spec:
  clusterIP: 10.96.0.22
  selector: {app: productpage}
  ports: [{name: http, port: 9080}]
---
kind: Pods
metadata: {name: productpage-v1}
labels: {app: productpage, version: v1}
addresses: [10.42.1.22]
node: node-1
---
apiVersion: v1
kind: Service
metadata: {name: plain, namespace: other}
spec:
  clusterIP: 10.96.0.30
  selector: {app: plain}
  ports: [{name: web, port: 8000}, {name: grpc, port: 9000}, {name: tcp-db, port: 3306}]
---
kind: Pods
metadata: {name: plain, namespace: other}
labels: {app: plain}
addresses: [10.42.1.31]
node: node-1
---
apiVersion: v1
kind: Service
metadata: {name: istio-ingressgateway, namespace: istio-system}
spec:
  clusterIP: 10.96.0.40
  selector: {istio: ingressgateway}
  ports: [{name: status-port, port: 15021}, {name: http2, port: 80, targetPort: 8080}, {name: https, port: 443, targetPort: 8443}]
---
apiVersion: v1
kind: Service
metadata: {name: istio-egressgateway, namespace: istio-system}
spec:
  clusterIP: 10.96.0.41
  selector: {istio: egressgateway}
  ports: [{name: http2, port: 80, targetPort: 8080}, {name: https, port: 443, targetPort: 8443}]
