apiVersion: networking.istio.io/v1alpha3
kind: VirtualService
metadata:
  name: service-b
spec:
  hosts:
  - service-b.default.svc.cluster.local
  http:
  - route:
    - destination:
        host: service-b
        subset: v1
    fault:
      delay:
        percentage: 50
        fixedDelay: 2s
