duration: 30s
applications:
  checkout: {latency: 100ms, capacity: 2}
load:
  - {service: checkout, rate: 40, timeout: 3s}
faults:
  - {type: errors, target: checkout, pods: 3, at: 5s, for: 4s}
expectations:
  - {service: checkout, recovery: 12s}
