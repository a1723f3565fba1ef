# Security exercise, step 3: grant a role to every caller whose token has the claim foo: bar.
apiVersion: rbac.istio.io/v1alpha1
kind: ServiceRole
metadata: {name: role}
spec: {rules: [{services: [service-a.default.svc.cluster.local], methods: ["*"]}]}
---
apiVersion: rbac.istio.io/v1alpha1
kind: ServiceRoleBinding
metadata: {name: binding}
spec: {subjects: [{user: "*", properties: {"request.auth.claims[foo]": bar}}], roleRef: {kind: ServiceRole, name: role}}
