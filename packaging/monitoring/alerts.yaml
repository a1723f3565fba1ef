# Rules for a Prometheus that scrapes one cluster; docs/operations/monitoring.md says what to scrape.
groups:
- name: trireme
  rules:
  - alert: TriremeNoServer
    expr: absent(trireme_raft_term)
    for: 2m
    labels: {severity: critical}
    annotations: {summary: "No server answers Prometheus."}
  - alert: TriremeNoLeader
    expr: trireme_raft_has_leader == 0
    for: 1m
    labels: {severity: critical}
    annotations: {summary: "{{ $labels.instance }} knows no leader and takes no writes. See trireme status."}
  - alert: TriremeServerMissing
    expr: count(trireme_raft_voters) < max(trireme_raft_voters)
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "Only {{ $value }} of the voters answer. Bring the others back, or remove them by trireme member."}
  - alert: TriremeFrequentElections
    expr: max(delta(trireme_raft_term[15m])) > 4
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "The leader changes often. Look at the servers' disks and links."}
  - alert: TriremeServerBehind
    expr: trireme_raft_applied_index < scalar(max(trireme_raft_applied_index offset 2m))
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.instance }} is more than two minutes behind the others."}
  - alert: TriremeDiskFull
    expr: trireme_disk_full == 1
    for: 1m
    labels: {severity: critical}
    annotations: {summary: "{{ $labels.instance }} refuses writes for want of disk space."}
  - alert: TriremeApiFails
    expr: sum(rate(apiserver_request_total{code=~"5.."}[5m])) / sum(rate(apiserver_request_total[5m])) > 0.05
    for: 10m
    labels: {severity: critical}
    annotations: {summary: "{{ $value | humanizePercentage }} of the requests to the API fail."}
  - alert: TriremeApiSlow
    expr: histogram_quantile(0.99, sum by (le, verb) (rate(apiserver_request_duration_seconds_bucket{verb=~"get|create|update|patch|delete"}[5m]))) > 1
    for: 10m
    labels: {severity: warning}
    annotations: {summary: "One {{ $labels.verb }} in a hundred takes more than a second."}
  - alert: TriremeServiceFails
    expr: >-
      sum by (destination_service) (rate(istio_requests_total{reporter="source",response_code=~"5..|0"}[5m]))
      / sum by (destination_service) (rate(istio_requests_total{reporter="source"}[5m])) > 0.05
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.destination_service }} fail. See trireme mesh tap --failed."}
  - alert: TriremeHostEjected
    expr: max by (cluster_name) (max_over_time(envoy_cluster_outlier_detection_ejections_active[5m])) > 0
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "Hosts of {{ $labels.cluster_name }} are ejected again and again. trireme mesh top names them."}
