# A Job whose main container exits while its sidecar proxy keeps running.
apiVersion: v1
kind: Pod
metadata: {name: batch, labels: {app: batch}}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 10
  containers:
  - name: batch
    image: IMAGE
    command: [sh, -c, "wget -q -O - http://$SERVICE_B_SERVICE_HOST/ || exit 1"]
