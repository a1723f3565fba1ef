# Valid objects whose rules changed after Kubernetes 1.34. They are compared only with a 1.36 reference.
- apiVersion: batch/v1
  kind: Job
  metadata: {name: suspended}
  spec:
    managedBy: example.com/other
    suspend: true
    template:
      spec:
        restartPolicy: Never
        nodeSelector: {a: b}
        initContainers: [{name: first, image: "none:1", resources: {requests: {cpu: 100m}}}]
        containers: [{name: main, image: "none:1", resources: {requests: {cpu: 100m}, limits: {memory: 1Gi}}}]
- apiVersion: v1
  kind: Pod
  metadata: {name: restarting}
  spec:
    restartPolicy: Never
    automountServiceAccountToken: false
    containers:
    - name: main
      image: "none:1"
      restartPolicy: Never
      restartPolicyRules: [{action: RestartAllContainers, exitCodes: {operator: In, values: [42]}}]
- apiVersion: storage.k8s.io/v1
  kind: CSIDriver
  metadata: {name: tokens.example.com}
  spec: {tokenRequests: [{audience: a}], serviceAccountTokenInSecrets: true}
