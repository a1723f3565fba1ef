apiVersion: batch/v1
kind: CronJob
metadata: {name: a, namespace: default, creationTimestamp: "2026-01-01T00:00:00Z"}
spec:
  schedule: "*/5 1-3,7 ? jan MON-FRI"
  jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: a, image: a}]}}}}
