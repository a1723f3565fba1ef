# Routes to a subset that no DestinationRule defines, and to a host that does not exist.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: service-b
spec:
  hosts:
  - service-b.default.svc.cluster.local
  http:
  - match:
    - uri:
        prefix: /ghost
    route:
    - destination:
        host: ghost
  - route:
    - destination:
        host: service-b
        subset: none
