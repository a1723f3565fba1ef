# The security exercise, first step: service-a wants a token. The issuer is the test's machine outside.
apiVersion: authentication.istio.io/v1alpha1
kind: Policy
metadata: {name: user-jwt}
spec:
  targets: [{name: service-a}]
  origins:
  - jwt: {issuer: testing@secure.istio.io, jwksUri: "http://10.87.61.2:8000/jwks.json"}
  principalBinding: USE_ORIGIN
