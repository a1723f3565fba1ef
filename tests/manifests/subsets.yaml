# Subsets selected by labels other than version, and a third version for some users only.
apiVersion: networking.istio.io/v1alpha3
kind: DestinationRule
metadata:
  name: service-b
spec:
  host: service-b.default.svc.cluster.local
  subsets:
  - name: v1
    labels:
      version: v1
  - name: v2
    labels:
      version: v2
  - name: test
    labels:
      env: test
  - name: dev-peterj
    labels:
      env: dev
      owner: peterj
---
apiVersion: networking.istio.io/v1alpha3
kind: VirtualService
metadata:
  name: service-b
spec:
  hosts:
  - service-b
  http:
  - match:
    - headers:
        end-user:
          exact: peterj
    route:
    - destination:
        host: service-b
        subset: dev-peterj
  - match:
    - headers:
        x-group:
          regex: "test-[0-9]+"
    - uri:
        prefix: /status/
    route:
    - destination:
        host: service-b
        subset: test
  - route:
    - destination:
        host: service-b
        subset: v1
