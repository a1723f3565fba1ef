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
    # A server that loses quorum can still remember the last leader.
    expr: trireme_raft_has_leader == 0 or min without (check) (trireme_server_health_check{check="quorum"}) == 0
    for: 1m
    labels: {severity: critical}
    annotations: {summary: "{{ $labels.instance }} has no Raft leader or no quorum, and cannot accept writes. Run trireme status."}
  - alert: TriremeServerMissing
    expr: count(trireme_raft_voters) + (max(trireme_raft_responding_witnesses) or vector(0)) < max(trireme_raft_voters)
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
  - alert: TriremeServerUnhealthy
    expr: trireme_server_health_check == 0
    for: 2m
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.instance }} fails the health check {{ $labels.check }}. Run trireme status."}
  - alert: TriremeStoreDiverged
    expr: trireme_server_alarm{alarm="divergence"} == 1
    for: 1m
    labels: {severity: critical}
    annotations: {summary: "The data differs between the servers, and no quorum agrees on the correct copy."}
  - alert: TriremeStoreRepaired
    expr: increase(trireme_store_repairs_total[1h]) > 0
    labels: {severity: warning}
    annotations: {summary: "The store of {{ $labels.instance }} was damaged and has been repaired. Check the disk."}
  - alert: TriremeStoreNearQuota
    expr: trireme_store_size_bytes / (trireme_store_quota_bytes > 0) > 0.8
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "The store of {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota."}
  - alert: TriremeFsyncSlow
    expr: histogram_quantile(0.99, rate(trireme_disk_fsync_duration_seconds_bucket[5m])) > 0.5
    for: 10m
    labels: {severity: warning}
    annotations: {summary: "The p99 fsync latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}."}
  - alert: TriremePeerSlow
    expr: trireme_raft_peer_round_trip_seconds > 0.2
    for: 10m
    labels: {severity: warning}
    annotations: {summary: "The round-trip time from {{ $labels.instance }} to {{ $labels.peer }} is {{ $value | humanizeDuration }}."}
  - alert: TriremeLeaderFailures
    expr: sum by (cause) (increase(trireme_raft_elections_total{cause=~"heartbeat_timeout|leader_disconnected"}[1h])) > 3
    for: 5m
    labels: {severity: warning}
    annotations: {summary: "Raft leaders keep failing, with the cause {{ $labels.cause }}."}
  - alert: TriremeBackupOverdue
    expr: time() - trireme_backup_last_success_timestamp_seconds > 2 * (trireme_backup_interval_seconds > 0)
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.instance }} has written no scheduled backup for two intervals. Check its log."}
  - alert: TriremeAuditEventsLost
    expr: increase(apiserver_audit_error_total[10m]) > 0
    for: 1m
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.instance }} drops audit events. Check its log."}
  - alert: TriremeCertificateNotRenewed
    expr: trireme_certificate_renewal_timestamp_seconds < time()
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "{{ $labels.instance }} has failed to renew its {{ $labels.certificate }} certificate. Check its log."}
  - alert: TriremeCaExpiring
    expr: min by (certificate) (trireme_certificate_expiration_timestamp_seconds{certificate=~"ca|peer-ca"}) - time() < 90 * 86400
    for: 15m
    labels: {severity: warning}
    annotations: {summary: "The {{ $labels.certificate }} certificate expires in {{ $value | humanizeDuration }}."}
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
