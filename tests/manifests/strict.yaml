# Requires mTLS for connections to service-b.
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: service-b}
spec:
  selector: {matchLabels: {app: hello}}
  mtls: {mode: STRICT}
