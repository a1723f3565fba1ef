# The demo application of the mesh pages; see docs/mesh/overview.md.
apiVersion: v1
kind: Namespace
metadata: {name: demo, labels: {istio-injection: enabled}}
---
# client: GET /call/SERVICE/PATH calls that Service through the client's sidecar.
apiVersion: v1
kind: Service
metadata: {name: client, namespace: demo}
spec:
  type: NodePort
  selector: {app: client}
  ports: [{name: http, port: 80, targetPort: 8080, nodePort: 30081}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: client, namespace: demo}
spec:
  selector: {matchLabels: {app: client, version: v1}}
  template:
    metadata: {labels: {app: client, version: v1}}
    spec:
      containers:
      - name: hello
        image: trireme.local/hello
        imagePullPolicy: IfNotPresent
        env: [{name: VERSION, value: v1}]
        readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1}
---
# web: two healthy versions.
apiVersion: v1
kind: Service
metadata: {name: web, namespace: demo}
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web-v1, namespace: demo}
spec:
  selector: {matchLabels: {app: web, version: v1}}
  template:
    metadata: {labels: {app: web, version: v1}}
    spec:
      containers:
      - name: hello
        image: trireme.local/hello
        imagePullPolicy: IfNotPresent
        env: [{name: VERSION, value: v1}]
        readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web-v2, namespace: demo}
spec:
  selector: {matchLabels: {app: web, version: v2}}
  template:
    metadata: {labels: {app: web, version: v2}}
    spec:
      containers:
      - name: hello
        image: trireme.local/hello
        imagePullPolicy: IfNotPresent
        env: [{name: VERSION, value: v2}]
        readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1}
---
# flaky: one healthy pod, and one that passes its readiness probe but responds 500.
apiVersion: v1
kind: Service
metadata: {name: flaky, namespace: demo}
spec:
  selector: {app: flaky}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: flaky-good, namespace: demo}
spec:
  selector: {matchLabels: {app: flaky, version: good}}
  template:
    metadata: {labels: {app: flaky, version: good}}
    spec:
      containers:
      - name: hello
        image: trireme.local/hello
        imagePullPolicy: IfNotPresent
        env: [{name: VERSION, value: good}]
        readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: flaky-bad, namespace: demo}
spec:
  selector: {matchLabels: {app: flaky, version: bad}}
  template:
    metadata: {labels: {app: flaky, version: bad}}
    spec:
      containers:
      - name: hello
        image: trireme.local/hello
        imagePullPolicy: IfNotPresent
        env: [{name: VERSION, value: bad}, {name: STATUS, value: "500"}]
        readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1}
