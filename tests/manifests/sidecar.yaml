# Limits the sidecars in this namespace to its own services, which excludes the prod-apis namespace.
apiVersion: networking.istio.io/v1alpha3
kind: Sidecar
metadata:
  name: default
  namespace: default
spec:
  egress:
  - hosts:
    - 'default/*'
    - 'istio-system/*'
