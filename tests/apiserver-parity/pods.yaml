# Valid objects whose fields compare.py mutates one at a time.
- apiVersion: v1
  kind: Pod
  metadata: {name: containers}
  spec:
    restartPolicy: Always
    terminationGracePeriodSeconds: 30
    activeDeadlineSeconds: 100000
    automountServiceAccountToken: false
    volumes: [{name: data, emptyDir: {medium: Memory, sizeLimit: 1Gi}}]
    initContainers:
    - {name: first, image: "none:1", readinessProbe: {tcpSocket: {port: 80}}, restartPolicy: Always}
    containers:
    - name: main
      image: "none:1"
      imagePullPolicy: Never
      command: [run]
      workingDir: /work
      terminationMessagePath: /end
      terminationMessagePolicy: File
      ports: [{name: web, containerPort: 80, hostPort: 8080, hostIP: 127.0.0.1, protocol: TCP}]
      env:
      - {name: A, value: a}
      - {name: B, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: metadata.name}}}
      - {name: C, valueFrom: {resourceFieldRef: {containerName: main, resource: limits.cpu, divisor: 1m}}}
      - {name: D, valueFrom: {configMapKeyRef: {name: map, key: d, optional: true}}}
      - {name: E, valueFrom: {secretKeyRef: {name: secret, key: e}}}
      envFrom: [{prefix: F_, configMapRef: {name: map}}, {secretRef: {name: secret}}]
      resources: {requests: {cpu: 100m, memory: 1Mi, example.com/thing: "1"}, limits: {cpu: 200m, example.com/thing: "1"}}
      resizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}]
      volumeMounts:
      - {name: data, mountPath: /data, subPath: part, readOnly: true, recursiveReadOnly: Enabled, mountPropagation: None}
      livenessProbe:
        httpGet: {path: /, port: web, host: here, scheme: HTTP, httpHeaders: [{name: A, value: b}]}
        initialDelaySeconds: 1
        timeoutSeconds: 1
        periodSeconds: 1
        successThreshold: 1
        failureThreshold: 1
        terminationGracePeriodSeconds: 1
      readinessProbe: {grpc: {port: 81, service: a}}
      startupProbe: {exec: {command: [run]}}
      lifecycle: {postStart: {exec: {command: [run]}}, preStop: {sleep: {seconds: 5}}}
      securityContext:
        runAsUser: 1
        runAsGroup: 1
        privileged: false
        allowPrivilegeEscalation: false
        procMount: Default
        capabilities: {add: [NET_ADMIN], drop: [ALL]}
        seccompProfile: {type: Localhost, localhostProfile: own.json}
        appArmorProfile: {type: Localhost, localhostProfile: own}
  status:
    phase: Running
    observedGeneration: 1
    qosClass: Burstable
    nominatedNodeName: far
    hostIP: 10.0.0.1
    hostIPs: [{ip: 10.0.0.1}, {ip: "fd00::1"}]
    podIP: 10.1.0.1
    podIPs: [{ip: 10.1.0.1}, {ip: "fd01::1"}]
    conditions: [{type: Ready, status: "True", observedGeneration: 1}]
    containerStatuses:
    - {name: main, image: "none:1", imageID: a, ready: true, restartCount: 0, state: {running: {}}, user: {linux: {uid: 1, gid: 1, supplementalGroups: [1]}}}
- apiVersion: v1
  kind: Pod
  metadata: {name: surroundings}
  spec:
    containers: [{name: main, image: "none:1"}]
    automountServiceAccountToken: false
    serviceAccountName: default
    schedulerName: other
    hostname: own
    subdomain: group
    hostIPC: false
    hostPID: false
    hostNetwork: false
    hostUsers: true
    shareProcessNamespace: true
    os: {name: linux}
    imagePullSecrets: [{name: secret}]
    hostAliases: [{ip: 10.0.0.1, hostnames: [a.example.com]}]
    dnsPolicy: None
    dnsConfig: {nameservers: [10.0.0.1], searches: [example.com], options: [{name: ndots, value: "2"}]}
    readinessGates: [{conditionType: example.com/ready}]
    resources: {requests: {cpu: "1"}, limits: {cpu: "2"}}
    securityContext:
      runAsUser: 1
      fsGroup: 1
      fsGroupChangePolicy: Always
      supplementalGroups: [1]
      supplementalGroupsPolicy: Merge
      seLinuxChangePolicy: Recursive
      seLinuxOptions: {level: s0}
      seccompProfile: {type: RuntimeDefault}
      appArmorProfile: {type: RuntimeDefault}
      sysctls: [{name: kernel.shm_rmid_forced, value: "1"}, {name: net.ipv4.tcp_syncookies, value: "1"}]
- apiVersion: v1
  kind: Pod
  metadata: {name: placed}
  spec:
    containers: [{name: main, image: "none:1", resources: {claims: [{name: device, request: one}]}}]
    automountServiceAccountToken: false
    resourceClaims: [{name: device, resourceClaimName: claim}]
    schedulingGates: [{name: example.com/gate}]
    nodeSelector: {disk: fast}
    tolerations: [{key: a, operator: Equal, value: b, effect: NoExecute, tolerationSeconds: 5}, {key: c, operator: Exists}]
    topologySpreadConstraints:
    - maxSkew: 1
      minDomains: 2
      topologyKey: zone
      whenUnsatisfiable: DoNotSchedule
      nodeAffinityPolicy: Honor
      nodeTaintsPolicy: Ignore
      matchLabelKeys: [hash]
      labelSelector: {matchLabels: {a: b}}
    affinity:
      nodeAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          nodeSelectorTerms:
          - matchExpressions: [{key: a, operator: In, values: [b]}]
            matchFields: [{key: metadata.name, operator: In, values: [far]}]
        preferredDuringSchedulingIgnoredDuringExecution:
        - {weight: 1, preference: {matchExpressions: [{key: a, operator: Gt, values: ["1"]}]}}
      podAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: zone
          namespaces: [other]
          matchLabelKeys: [hash]
          mismatchLabelKeys: [tenant]
          labelSelector: {matchExpressions: [{key: a, operator: In, values: [b]}]}
          namespaceSelector: {matchLabels: {a: b}}
      podAntiAffinity:
        preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, podAffinityTerm: {topologyKey: zone}}]
  status:
    resourceClaimStatuses: [{name: device, resourceClaimName: claim}]
- apiVersion: v1
  kind: Pod
  metadata: {name: volumes}
  spec:
    containers: [{name: main, image: "none:1", volumeDevices: [{name: claim, devicePath: /dev/a}]}]
    automountServiceAccountToken: false
    volumes:
    - {name: claim, persistentVolumeClaim: {claimName: claim}}
    - {name: host, hostPath: {path: /a, type: Directory}}
    - {name: secret, secret: {secretName: secret, defaultMode: 256, items: [{key: a, path: a, mode: 256}]}}
    - {name: map, configMap: {name: map, items: [{key: a, path: a}]}}
    - {name: nfs, nfs: {server: nfs.example.com, path: /a}}
    - {name: csi, csi: {driver: example.com, fsType: ext4, nodePublishSecretRef: {name: secret}}}
    - name: own
      downwardAPI:
        items:
        - {path: a, fieldRef: {fieldPath: metadata.name}}
        - {path: b, resourceFieldRef: {containerName: main, resource: limits.memory, divisor: 1Mi}}
    - name: projected
      projected:
        defaultMode: 256
        sources:
        - secret: {name: secret, items: [{key: a, path: a}]}
        - configMap: {name: map}
        - serviceAccountToken: {path: token, audience: a, expirationSeconds: 3600}
    - name: ephemeral
      ephemeral:
        volumeClaimTemplate:
          metadata: {labels: {a: b}}
          spec: {accessModes: [ReadWriteOnce], volumeMode: Filesystem, resources: {requests: {storage: 1Gi}}}
- apiVersion: v1
  kind: PodTemplate
  metadata: {name: template}
  template:
    metadata: {labels: {a: b}, annotations: {c: d}}
    spec: {containers: [{name: main, image: "none:1"}], terminationGracePeriodSeconds: 1, nodeName: far, priorityClassName: high, preemptionPolicy: Never, runtimeClassName: other}
- apiVersion: v1
  kind: ReplicationController
  metadata: {name: controller}
  spec:
    replicas: 0
    minReadySeconds: 1
    selector: {a: b}
    template: &template
      metadata: {labels: {a: b}}
      spec: {containers: [{name: main, image: "none:1"}], restartPolicy: Always}
  status: &replicas {replicas: 2, fullyLabeledReplicas: 2, readyReplicas: 2, availableReplicas: 2, observedGeneration: 1}
- apiVersion: apps/v1
  kind: ReplicaSet
  metadata: {name: set}
  spec: {replicas: 0, minReadySeconds: 1, selector: &selector {matchLabels: {a: b}}, template: *template}
  status: *replicas
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: deployment}
  spec:
    replicas: 0
    minReadySeconds: 1
    revisionHistoryLimit: 2
    progressDeadlineSeconds: 100
    paused: true
    strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 10%, maxUnavailable: 0}}
    selector: *selector
    template: *template
  status: {replicas: 2, updatedReplicas: 2, readyReplicas: 2, availableReplicas: 2, unavailableReplicas: 0, observedGeneration: 1, collisionCount: 1}
- apiVersion: apps/v1
  kind: DaemonSet
  metadata: {name: daemons}
  spec:
    minReadySeconds: 1
    revisionHistoryLimit: 2
    updateStrategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 10%}}
    selector: *selector
    template: *template
  status: {currentNumberScheduled: 1, numberMisscheduled: 1, desiredNumberScheduled: 1, numberReady: 1, updatedNumberScheduled: 1, numberAvailable: 1, numberUnavailable: 1, observedGeneration: 1, collisionCount: 1}
- apiVersion: apps/v1
  kind: StatefulSet
  metadata: {name: stateful}
  spec:
    replicas: 0
    serviceName: service
    minReadySeconds: 1
    revisionHistoryLimit: 2
    podManagementPolicy: Parallel
    ordinals: {start: 1}
    updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 1}}
    persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Retain}
    selector: *selector
    template: *template
    volumeClaimTemplates:
    - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  status: {replicas: 2, readyReplicas: 2, currentReplicas: 2, updatedReplicas: 2, availableReplicas: 2, observedGeneration: 1, collisionCount: 1}
- {apiVersion: apps/v1, kind: ControllerRevision, metadata: {name: revision}, revision: 1, data: {a: b}}
- apiVersion: batch/v1
  kind: Job
  metadata: {name: indexed}
  spec:
    managedBy: example.com/other
    completionMode: Indexed
    completions: 5
    parallelism: 2
    backoffLimit: 3
    backoffLimitPerIndex: 1
    maxFailedIndexes: 2
    activeDeadlineSeconds: 100
    ttlSecondsAfterFinished: 100
    suspend: false
    podReplacementPolicy: Failed
    podFailurePolicy:
      rules:
      - {action: FailIndex, onExitCodes: {containerName: main, operator: In, values: [1, 2]}}
      - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
    successPolicy: {rules: [{succeededIndexes: 0-2, succeededCount: 2}]}
    template: &once
      spec: {containers: [{name: main, image: "none:1"}], restartPolicy: Never}
  status:
    startTime: "2026-01-01T00:00:00Z"
    active: 2
    ready: 1
    terminating: 1
    succeeded: 2
    failed: 1
    completedIndexes: 0-1
    failedIndexes: "3"
    uncountedTerminatedPods: {succeeded: [a], failed: [b]}
- apiVersion: batch/v1
  kind: Job
  metadata: {name: complete}
  spec: {managedBy: example.com/other, manualSelector: true, selector: *selector, template: {<<: *once, metadata: {labels: {a: b}}}}
  status:
    startTime: "2026-01-01T00:00:00Z"
    completionTime: "2026-01-02T00:00:00Z"
    active: 0
    terminating: 0
    succeeded: 1
    conditions: [{type: SuccessCriteriaMet, status: "True"}, {type: Complete, status: "True"}]
- apiVersion: batch/v1
  kind: Job
  metadata: {name: failed}
  spec: {managedBy: example.com/other, template: *once}
  status:
    startTime: "2026-01-01T00:00:00Z"
    conditions: [{type: FailureTarget, status: "True"}, {type: Failed, status: "True"}]
- apiVersion: batch/v1
  kind: CronJob
  metadata: {name: nightly}
  spec:
    schedule: 0 3 * * *
    timeZone: Etc/UTC
    suspend: true
    concurrencyPolicy: Forbid
    startingDeadlineSeconds: 10
    successfulJobsHistoryLimit: 1
    failedJobsHistoryLimit: 1
    jobTemplate: {metadata: {labels: {a: b}}, spec: {parallelism: 1, template: *once}}
  status: {active: [{name: a}], lastScheduleTime: "2026-01-01T00:00:00Z"}
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  metadata: {name: two}
  spec:
    scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: none}
    minReplicas: 1
    maxReplicas: 3
    metrics:
    - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}
    - {type: ContainerResource, containerResource: {name: cpu, container: main, target: {type: AverageValue, averageValue: "1"}}}
    - {type: Pods, pods: {metric: {name: a, selector: *selector}, target: {type: AverageValue, averageValue: "1"}}}
    - {type: Object, object: {describedObject: {apiVersion: v1, kind: Service, name: a}, metric: {name: a}, target: {type: Value, value: "1"}}}
    - {type: External, external: {metric: {name: a}, target: {type: Value, value: "1"}}}
    behavior:
      scaleUp: {stabilizationWindowSeconds: 1, selectPolicy: Max, policies: [{type: Pods, value: 1, periodSeconds: 10}]}
  status: {currentReplicas: 1, desiredReplicas: 1}
- apiVersion: autoscaling/v1
  kind: HorizontalPodAutoscaler
  metadata: {name: one}
  spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: none}, minReplicas: 1, maxReplicas: 3, targetCPUUtilizationPercentage: 50}
- apiVersion: policy/v1
  kind: PodDisruptionBudget
  metadata: {name: budget}
  spec: {minAvailable: 10%, selector: *selector, unhealthyPodEvictionPolicy: AlwaysAllow}
  status:
    disruptionsAllowed: 1
    currentHealthy: 1
    desiredHealthy: 1
    expectedPods: 1
    conditions: [{type: A, status: "True", reason: B, message: c, observedGeneration: 1, lastTransitionTime: "2026-01-01T00:00:00Z"}]
