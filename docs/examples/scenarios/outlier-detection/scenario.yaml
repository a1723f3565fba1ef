duration: 30s
load:
  - {service: checkout, rate: 40}
faults:
  - {type: errors, target: checkout, at: 5s, for: 20s}
expectations:
  - {service: checkout, successRate: 99%}
  - {service: checkout, successRate: 30%, guard: true}
