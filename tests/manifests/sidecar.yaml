# What is in scope in this namespace: its own services, and nothing of the namespace prod-apis.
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
