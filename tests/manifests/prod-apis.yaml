apiVersion: v1
kind: Namespace
metadata: {name: prod-apis}
---
apiVersion: v1
kind: Service
metadata: {name: prices, namespace: prod-apis}
spec:
  selector: {app: prices}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: prices, namespace: prod-apis}
spec:
  selector: {matchLabels: {app: prices}}
  template:
    metadata: {labels: {app: prices}}
    spec:
      containers:
      - name: prices
        image: trireme.local/hello
        imagePullPolicy: IfNotPresent
        env: [{name: VERSION, value: prices}]
