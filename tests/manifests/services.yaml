# Two services: service-a calls service-b, which runs in three versions. The workshop slides use the env and owner
# labels as a second way to define subsets.
apiVersion: v1
kind: Service
metadata: {name: service-a, labels: {app: service-a}}
spec:
  selector: {app: service-a}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: service-b, labels: {app: hello}}
spec:
  selector: {app: hello}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: service-a}
spec:
  selector: {matchLabels: {app: service-a}}
  template:
    metadata: {labels: {app: service-a, version: v1}}
    spec:
      containers:
      - name: service-a
        image: trireme.local/hello
        imagePullPolicy: IfNotPresent
        ports: [{containerPort: 8080}]
        env: [{name: UPSTREAM, value: "http://service-b"}]
        readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: deployment-v1}
spec:
  selector: {matchLabels: {app: hello, version: v1}}
  template:
    metadata: {labels: {app: hello, version: v1, env: prod}}
    spec:
      containers:
      - name: hello
        image: trireme.local/hello
        imagePullPolicy: IfNotPresent
        ports: [{containerPort: 8080}]
        env: [{name: VERSION, value: v1}]
        readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: deployment-v2}
spec:
  selector: {matchLabels: {app: hello, version: v2}}
  template:
    metadata: {labels: {app: hello, version: v2, env: test}}
    spec:
      containers:
      - name: hello
        image: trireme.local/hello
        imagePullPolicy: IfNotPresent
        ports: [{containerPort: 8080}]
        env: [{name: VERSION, value: v2}]
        readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: deployment-v3}
spec:
  selector: {matchLabels: {app: hello, version: v3}}
  template:
    metadata: {labels: {app: hello, version: v3, env: dev, owner: peterj}}
    spec:
      containers:
      - name: hello
        image: trireme.local/hello
        imagePullPolicy: IfNotPresent
        ports: [{containerPort: 8080}]
        env: [{name: VERSION, value: v3}]
        readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1}
