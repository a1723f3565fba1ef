# Default audit policy: logs request metadata, never request or response bodies.
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
  # Log all access to Secrets, including by nodes.
  - level: Metadata
    resources:
      - {group: "", resources: [secrets, serviceaccounts/token]}
  # Discovery requests and health probes.
  - level: None
    nonResourceURLs: ["/api", "/api/*", "/apis", "/apis/*", "/openapi/*", "/healthz*", "/livez*", "/readyz*", "/version", "/metrics", "/trireme.v1.Cluster/Status", "/trireme.v1.Cluster/Authority"]
  # Heartbeats and events.
  - level: None
    resources:
      - {group: coordination.k8s.io, resources: [leases]}
      - {group: "", resources: [events]}
      - {group: events.k8s.io, resources: [events]}
  # Nodes watching their pods and reporting status.
  - level: None
    userGroups: ["system:nodes"]
    verbs: [get, list, watch]
  - level: None
    userGroups: ["system:nodes"]
    resources:
      - {group: "", resources: [nodes/status, pods/status]}
  - level: Metadata
