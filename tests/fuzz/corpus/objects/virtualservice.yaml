apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: a, namespace: default}
spec:
  hosts: ["*.a.io"]
  http:
  - match: [{uri: {regex: '/a\w{2}[^b-d]+(?i:x|y)'}}]
    timeout: 1.5s
    route: [{destination: {host: a, port: {number: 80}}, weight: 100}]
