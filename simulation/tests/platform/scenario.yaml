duration: 5s
nodes: [{resources: {example.com/gpu: 2}}]
faults: []
