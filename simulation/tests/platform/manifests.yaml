{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: gpu}, handler: runc}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: model}
spec:
  selector: {matchLabels: {app: model}}
  template:
    metadata: {labels: {app: model}}
    spec:
      nodeSelector: {beta.kubernetes.io/os: linux}
      runtimeClassName: gpu
      readinessGates: [{conditionType: example.com/registered}]
      volumes:
        - name: cache
          ephemeral:
            volumeClaimTemplate:
              spec: {storageClassName: fast, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
      containers:
        - name: model
          image: model
          resources: {limits: {example.com/gpu: 1}}
          readinessProbe: {tcpSocket: {port: 80}, initialDelaySeconds: 320}
