apiVersion: v1
kind: Pod
metadata: {name: a, namespace: default, labels: &l {a: b}, annotations: *l}
spec:
  tolerations: [{key: a, operator: Exists}]
  containers:
  - name: a
    image: a:1
    ports: [{containerPort: 80, name: http}]
    resources: {limits: {cpu: 1e-1, memory: 1.5Gi}, requests: {cpu: 50m}}
    readinessProbe: {httpGet: {port: http}}
    env: [{name: A, valueFrom: {fieldRef: {fieldPath: "metadata.labels['a']"}}}]
