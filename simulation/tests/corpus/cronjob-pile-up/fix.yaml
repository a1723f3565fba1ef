apiVersion: batch/v1
kind: CronJob
metadata: {name: queue}
spec:
  schedule: '* * * * *'
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 50
      template: {spec: {restartPolicy: Never, containers: [{name: job, image: trireme.local/hello}]}}
