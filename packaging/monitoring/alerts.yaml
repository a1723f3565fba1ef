# Prometheus alert rules for one cluster. See docs/operations/monitoring.md for the scrape configuration.
groups:
- name: trireme
  rules:
  - alert: TriremeNoServer
    expr: absent(trireme_raft_term)
    for: 2m
    labels: {severity: critical}
    annotations: {summary: "Prometheus cannot scrape any Trireme server."}
  - alert: TriremeNoLeader
    expr: trireme_raft_has_leader == 0
    for: 1m
    labels: {severity: critical}
    annotations: {summary: "{{ $labels.instance }} has no Raft leader and cannot accept writes. Run trireme status."}
  - alert: TriremeServerMissing
    expr: count(trireme_raft_voters) < max(trireme_raft_voters)
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "Only {{ $value }} of the Raft voters are reachable. Restore the others, or remove them with trireme member."}
  - alert: TriremeFrequentElections
    expr: max(delta(trireme_raft_term[15m])) > 4
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "Raft leader elections are frequent. Check disk and network latency on the servers."}
  - alert: TriremeServerBehind
    expr: trireme_raft_applied_index < scalar(max(trireme_raft_applied_index offset 2m))
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.instance }} is more than two minutes behind the other servers."}
  - alert: TriremeDiskFull
    expr: trireme_disk_full == 1
    for: 1m
    labels: {severity: critical}
    annotations: {summary: "{{ $labels.instance }} is low on disk space and rejects writes."}
  - alert: TriremeApiFails
    expr: sum(rate(apiserver_request_total{code=~"5.."}[5m])) / sum(rate(apiserver_request_total[5m])) > 0.05
    for: 10m
    labels: {severity: critical}
    annotations: {summary: "{{ $value | humanizePercentage }} of API requests are failing."}
  - alert: TriremeApiSlow
    expr: histogram_quantile(0.99, sum by (le, verb) (rate(apiserver_request_duration_seconds_bucket{verb=~"get|create|update|patch|delete"}[5m]))) > 1
    for: 10m
    labels: {severity: warning}
    annotations: {summary: "The p99 latency of {{ $labels.verb }} requests is above one second."}
  - alert: TriremeServiceFails
    expr: >-
      sum by (destination_service) (rate(istio_requests_total{reporter="source",response_code=~"5..|0"}[5m]))
      / sum by (destination_service) (rate(istio_requests_total{reporter="source"}[5m])) > 0.05
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "{{ $value | humanizePercentage }} of requests to {{ $labels.destination_service }} are failing. Run trireme mesh tap --failed."}
  - alert: TriremeHostEjected
    expr: max by (cluster_name) (max_over_time(envoy_cluster_outlier_detection_ejections_active[5m])) > 0
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "Outlier detection keeps ejecting hosts of {{ $labels.cluster_name }}. Run trireme mesh top to list them."}
