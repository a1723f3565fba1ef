# Current Istio security kinds: one issuer with OIDC discovery, three issuers whose JWKS is unavailable, and an
# external authorizer for one path.
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: users}
spec:
  selector: {matchLabels: {app: service-a}}
  jwtRules:
  - {issuer: "http://10.87.61.2:8000", outputClaimToHeaders: [{header: x-user, claim: sub}]}
  - {issuer: inside, jwksUri: "http://service-b.default.svc.cluster.local/status/418"}
  - {issuer: own, jwksUri: "http://127.0.0.1:8000/"}
  - {issuer: lost, jwksUri: "http://10.87.61.2:8000/lost"}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: judged}
spec:
  selector: {matchLabels: {app: service-a}}
  action: CUSTOM
  provider: {name: judge}
  rules: [{to: [{operation: {paths: [/call/*]}}]}]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: judge}
spec: {hosts: [judge.example], ports: [{name: http, number: 8000, protocol: HTTP}], resolution: STATIC, endpoints: [{address: 10.87.61.2}]}
