# What is in the audit log where no policy is given: who did what, and never what was in it.
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
  # Whoever sees Secrets is noted, nodes too.
  - level: Metadata
    resources:
      - {group: "", resources: [secrets, serviceaccounts/token]}
  # What clients and probes ask before anything else.
  - level: None
    nonResourceURLs: ["/api", "/api/*", "/apis", "/apis/*", "/openapi/*", "/healthz*", "/livez*", "/readyz*", "/version", "/metrics", "/trireme.v1.Cluster/Status", "/trireme.v1.Cluster/Authority"]
  # Signs of life, and what is told of others' deeds.
  - level: None
    resources:
      - {group: coordination.k8s.io, resources: [leases]}
      - {group: "", resources: [events]}
      - {group: events.k8s.io, resources: [events]}
  # Nodes follow their pods, and say how they are.
  - level: None
    userGroups: ["system:nodes"]
    verbs: [get, list, watch]
  - level: None
    userGroups: ["system:nodes"]
    resources:
      - {group: "", resources: [nodes/status, pods/status]}
  - level: Metadata
