# Security exercise, step 2: enable RBAC, so that only callers with a role are allowed.
apiVersion: rbac.istio.io/v1alpha1
kind: ClusterRbacConfig
metadata: {name: default}
spec:
  mode: ON_WITH_INCLUSION
  inclusion: {services: [service-a.default.svc.cluster.local]}
