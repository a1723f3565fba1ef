# service-a's counts of requests get a label and lose one; only what fails is logged.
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
