# The Gateway from the workshop slides, and a VirtualService that routes from it to service-a.
apiVersion: networking.istio.io/v1alpha3
kind: Gateway
metadata:
  name: gateway
spec:
  selector:
    istio: ingressgateway
  servers:
  - port:
      number: 80
      name: http
      protocol: HTTP
    hosts:
    - "hello.example.com"
---
apiVersion: networking.istio.io/v1alpha3
kind: VirtualService
metadata:
  name: service-a
spec:
  hosts:
  - "hello.example.com"
  gateways:
  - gateway
  http:
  - route:
    - destination:
        host: service-a
        port:
          number: 80
