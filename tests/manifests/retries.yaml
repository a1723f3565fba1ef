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
    retries:
      attempts: 3
      perTryTimeout: 3s
      retryOn: gateway-error,connect-failure
