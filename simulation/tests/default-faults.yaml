# The default load and faults. Only the loss of zone a takes all nodes with an SSD.
nodes:
  - {zone: a, count: 2, labels: {disk: ssd}}
  - {zone: b}
expectations:
  - {service: checkout, recovery: 30s}
