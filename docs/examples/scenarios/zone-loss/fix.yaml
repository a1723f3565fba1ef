apiVersion: apps/v1
kind: Deployment
metadata: {name: checkout}
spec:
  replicas: 4
  selector: {matchLabels: {app: checkout}}
  template:
    metadata: {labels: {app: checkout}}
    spec:
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app: checkout}}
          matchLabelKeys: [pod-template-hash]
      containers:
        - name: checkout
          image: trireme.local/hello
          readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 5}
