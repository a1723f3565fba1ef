duration: 45s
nodes:
  - {zone: a, labels: {disk: ssd}}
  - {zone: b}
applications:
  checkout: {startup: 10ms}
load:
  - {service: checkout, rate: 40}
faults:
  - {type: zone-loss, target: a, at: 5s, for: 25s}
expectations:
  - {workload: checkout, readyReplicas: 2}
  - {service: checkout, recovery: 18s}
