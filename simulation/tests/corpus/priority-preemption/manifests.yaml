# A new workload has a priority, and the production workload has none.
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
        - name: app
          image: trireme.local/hello
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 2}
          lifecycle: {preStop: {sleep: {seconds: 3}}}
          resources: {requests: {cpu: '4'}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
# Preemption can put both replicas on one node, which a drain would then empty at once.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: web}}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: medium}
value: 100
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: high}
value: 200
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: staging}
spec:
  replicas: 4
  selector: {matchLabels: {app: staging}}
  template:
    metadata: {labels: {app: staging}}
    spec:
      priorityClassName: medium
      containers:
        - name: app
          image: trireme.local/hello
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 2}
          lifecycle: {preStop: {sleep: {seconds: 3}}}
          resources: {requests: {cpu: '4'}}
