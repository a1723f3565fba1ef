# About half of the seeds fail.
duration: 5s
applications:
  checkout: {errorRate: 50%}
load:
- {service: checkout, rate: 20}
faults: []
expectations:
- {service: checkout, successRate: 50%}
