# Adds one label to service-a's request counter and removes another. Logs only failed requests.
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: service-a}
spec:
  selector: {matchLabels: {app: service-a}}
  accessLogging: [{filter: {expression: response.code >= 400}}]
  metrics:
  - overrides:
    - match: {metric: REQUEST_COUNT}
      tagOverrides: {method: {value: request.method}, response_flags: {operation: REMOVE}}
