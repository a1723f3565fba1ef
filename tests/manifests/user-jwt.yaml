# Security exercise, step 1: service-a requires a JWT. The issuer runs on the test's external host.
apiVersion: authentication.istio.io/v1alpha1
kind: Policy
metadata: {name: user-jwt}
spec:
  targets: [{name: service-a}]
  origins:
  - jwt: {issuer: testing@secure.istio.io, jwksUri: "http://10.87.61.2:8000/jwks.json"}
  principalBinding: USE_ORIGIN
