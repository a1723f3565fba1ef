# Random faults start in the first two thirds of the run. The rest checks that everything recovers.
duration: 240s
nodes:
  - {zone: a, count: 2, cpu: "4"}
  - {zone: b, count: 2, cpu: "4"}
applications:
  web: {latency: 2ms, latencyP99: 20ms, calls: [cart, cache], timeout: 1s}
  cart: {calls: [db], timeout: 1s}
load:
  - {service: web, rate: 5}
faults:
  - {type: leader-loss, random: 4, for: 8s}
  - {type: leader-partition, random: 3, for: 8s}
  - {type: node-loss, random: 2, for: 25s}
  - {type: node-partition, random: 2, for: 50s}
  - {type: zone-loss, random: 1, for: 25s}
  - {type: rollout, random: 3}
  - {type: pod-kill, random: 3}
  - {type: pod-failure, random: 1, for: 5s}
  - {type: errors, random: 1, for: 5s}
  - {type: latency, random: 1, for: 5s, delay: 1500ms}
expectations:
  - {service: web, successRate: 100%, from: 238s}
  - {workload: web, readyReplicas: 3, from: 238s}
  - {workload: cart, readyReplicas: 2, from: 238s}
  - {workload: db, readyReplicas: 3, from: 238s}
  - {workload: cache, readyReplicas: 4, from: 238s}
