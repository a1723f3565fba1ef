# Valid objects whose fields compare.py mutates one at a time. The webhooks and policies match no existing resource.
- apiVersion: v1
  kind: ConfigMap
  metadata:
    name: map
    generateName: map-
    labels: {a: b}
    annotations: {c: d}
    finalizers: [example.com/keep]
    ownerReferences: [{apiVersion: example.com/v1, kind: Owner, name: owner, uid: one, controller: true}]
  immutable: false
  data: {a: b}
  binaryData: {c: YQ==}
- {apiVersion: v1, kind: Secret, metadata: {name: secret}, type: kubernetes.io/tls, immutable: true, data: {tls.crt: YQ==, tls.key: YQ==}}
- {apiVersion: v1, kind: Secret, metadata: {name: login}, type: kubernetes.io/dockerconfigjson, stringData: {.dockerconfigjson: "{}"}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: account}, secrets: [{name: secret}], imagePullSecrets: [{name: login}]}
- {apiVersion: v1, kind: Namespace, metadata: {name: changed}, spec: {finalizers: [example.com/keep]}, status: {phase: Active}}
- apiVersion: v1
  kind: Node
  metadata: {name: far}
  spec: {podCIDR: 10.1.0.0/24, podCIDRs: [10.1.0.0/24], providerID: own, unschedulable: true, taints: [{key: a, value: b, effect: NoSchedule}]}
  status:
    capacity: {cpu: "1", pods: "10"}
    allocatable: {cpu: "1"}
    addresses: [{type: Hostname, address: far}]
    conditions: [{type: Ready, status: "False"}]
    nodeInfo: {swap: {capacity: 1}}
- apiVersion: v1
  kind: Service
  metadata: {name: balanced}
  spec:
    type: LoadBalancer
    loadBalancerClass: example.com/other
    loadBalancerSourceRanges: [10.0.0.0/8]
    allocateLoadBalancerNodePorts: true
    externalIPs: [10.2.0.1]
    externalTrafficPolicy: Cluster
    internalTrafficPolicy: Cluster
    trafficDistribution: PreferClose
    ipFamilies: [IPv4]
    ipFamilyPolicy: SingleStack
    sessionAffinity: ClientIP
    sessionAffinityConfig: {clientIP: {timeoutSeconds: 10}}
    selector: {a: none}
    ports: [{name: a, port: 80, targetPort: web, protocol: TCP, appProtocol: http}, {name: b, port: 81, targetPort: 81}]
  status:
    loadBalancer: {ingress: [{ip: 10.2.0.2, ipMode: VIP, ports: [{port: 80, protocol: TCP}]}, {hostname: a.example.com}]}
- {apiVersion: v1, kind: Service, metadata: {name: headless}, spec: {type: ClusterIP, clusterIP: None, clusterIPs: [None]}}
- {apiVersion: v1, kind: Service, metadata: {name: named}, spec: {type: ExternalName, externalName: a.example.com}}
- apiVersion: v1
  kind: Endpoints
  metadata: {name: endpoints}
  subsets:
  - addresses: [{ip: 10.1.0.1, hostname: a, nodeName: far}]
    notReadyAddresses: [{ip: 10.1.0.2}]
    ports: [{name: a, port: 80, protocol: TCP, appProtocol: http}, {name: b, port: 81}]
- apiVersion: discovery.k8s.io/v1
  kind: EndpointSlice
  metadata: {name: slice}
  addressType: IPv4
  endpoints: [{addresses: [10.1.0.1], hostname: a, nodeName: far, zone: a, conditions: {ready: true}, hints: {forZones: [{name: a}], forNodes: [{name: far}]}}]
  ports: [{name: a, port: 80, protocol: TCP, appProtocol: http}]
- apiVersion: v1
  kind: Event
  metadata: {name: old}
  involvedObject: {kind: Pod, name: a, namespace: parity}
  reason: A
  message: b
  type: Normal
  count: 1
- apiVersion: events.k8s.io/v1
  kind: Event
  metadata: {name: new}
  regarding: {kind: Pod, name: a, namespace: parity}
  eventTime: "2026-01-01T00:00:00.000000Z"
  series: {count: 2, lastObservedTime: "2026-01-01T00:00:00.000000Z"}
  reportingController: example.com/a
  reportingInstance: a
  action: A
  reason: B
  note: c
  type: Normal
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: driven}
  spec:
    capacity: {storage: 1Gi}
    accessModes: [ReadWriteOnce]
    volumeMode: Filesystem
    persistentVolumeReclaimPolicy: Retain
    storageClassName: other
    volumeAttributesClassName: fast
    mountOptions: [ro]
    csi:
      driver: example.com
      volumeHandle: a
      controllerPublishSecretRef: {name: a, namespace: b}
      controllerExpandSecretRef: {name: a, namespace: b}
      nodeStageSecretRef: {name: a, namespace: b}
      nodePublishSecretRef: {name: a, namespace: b}
      nodeExpandSecretRef: {name: a, namespace: b}
  status: {phase: Available}
- apiVersion: v1
  kind: PersistentVolume
  metadata: {name: local}
  spec:
    capacity: {storage: 1Gi}
    accessModes: [ReadWriteOncePod]
    storageClassName: other
    local: {path: /a}
    nodeAffinity: {required: &nodes {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: In, values: [b]}]}]}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: claim}
  spec:
    accessModes: [ReadWriteOnce]
    volumeMode: Filesystem
    storageClassName: none
    volumeAttributesClassName: fast
    resources: {requests: {storage: 1Gi}}
    selector: &selector {matchLabels: {a: none}}
    dataSourceRef: {apiGroup: example.com, kind: Source, name: a}
  status: {phase: Pending, accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, allocatedResources: {storage: 1Gi}, allocatedResourceStatuses: {storage: NodeResizePending}}
- apiVersion: storage.k8s.io/v1
  kind: StorageClass
  metadata: {name: class}
  provisioner: example.com/a
  parameters: {a: b}
  reclaimPolicy: Delete
  volumeBindingMode: Immediate
  allowVolumeExpansion: true
  allowedTopologies: [{matchLabelExpressions: [{key: zone, values: [a]}]}]
- apiVersion: storage.k8s.io/v1
  kind: CSIDriver
  metadata: {name: example.com}
  spec: {attachRequired: true, podInfoOnMount: true, storageCapacity: true, fsGroupPolicy: File, volumeLifecycleModes: [Persistent], tokenRequests: [{audience: a, expirationSeconds: 3600}], requiresRepublish: true, seLinuxMount: true}
- apiVersion: storage.k8s.io/v1
  kind: CSINode
  metadata: {name: far}
  spec: {drivers: [{name: example.com, nodeID: a, topologyKeys: [example.com/zone], allocatable: {count: 1}}]}
- {apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, metadata: {name: room}, storageClassName: class, capacity: 1Gi, maximumVolumeSize: 1Gi, nodeTopology: *selector}
- apiVersion: storage.k8s.io/v1
  kind: VolumeAttachment
  metadata: {name: attachment}
  spec: {attacher: example.com, nodeName: elsewhere, source: {persistentVolumeName: none}}
  status: {attached: true, attachmentMetadata: {a: b}, attachError: {message: a, errorCode: 1}, detachError: {message: a}}
- {apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, metadata: {name: fast}, driverName: example.com, parameters: {a: b}}
- {apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: lease}, spec: {holderIdentity: a, leaseDurationSeconds: 10, leaseTransitions: 1}}
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: ingress}
  spec:
    ingressClassName: other
    defaultBackend: {resource: {apiGroup: example.com, kind: Bucket, name: a}}
    tls: [{hosts: [a.example.com], secretName: secret}]
    rules:
    - host: a.example.com
      http:
        paths:
        - {path: /a, pathType: Prefix, backend: {service: {name: a, port: {number: 80}}}}
        - {path: /b, pathType: ImplementationSpecific, backend: {service: {name: a, port: {name: web}}}}
  status: {loadBalancer: {ingress: [{ip: 10.2.0.2}, {hostname: a.example.com}]}}
- apiVersion: networking.k8s.io/v1
  kind: IngressClass
  metadata: {name: other}
  spec: {controller: example.com/a, parameters: {apiGroup: example.com, kind: A, name: a, scope: Namespace, namespace: b}}
- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  metadata: {name: policy}
  spec:
    podSelector: *selector
    policyTypes: [Ingress, Egress]
    ingress: [{from: [{podSelector: *selector, namespaceSelector: *selector}], ports: [{port: web, protocol: TCP}]}]
    egress: [{to: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}}], ports: [{port: 80, endPort: 90}]}]
- apiVersion: networking.k8s.io/v1
  kind: ServiceCIDR
  metadata: {name: further}
  spec: {cidrs: [10.3.0.0/24]}
- {apiVersion: networking.k8s.io/v1, kind: IPAddress, metadata: {name: 10.4.0.1}, spec: {parentRef: {group: example.com, resource: things, namespace: a, name: b}}}
- apiVersion: node.k8s.io/v1
  kind: RuntimeClass
  metadata: {name: other}
  handler: other
  overhead: {podFixed: {cpu: 1m}}
  scheduling: {nodeSelector: {a: b}, tolerations: [{key: a, operator: Exists}]}
- {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 10, preemptionPolicy: Never, description: a}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: Role
  metadata: {name: role}
  rules: [{apiGroups: [apps], resources: [deployments], resourceNames: [a], verbs: [get]}]
- {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: paths}, rules: [{nonResourceURLs: [/a], verbs: [get]}]}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: gathered}, aggregationRule: {clusterRoleSelectors: [*selector]}}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: RoleBinding
  metadata: {name: binding}
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: role}
  subjects: &subjects [{kind: ServiceAccount, name: a, namespace: b}, {apiGroup: rbac.authorization.k8s.io, kind: User, name: a}]
- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRoleBinding
  metadata: {name: binding}
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: paths}
  subjects: *subjects
- apiVersion: certificates.k8s.io/v1
  kind: CertificateSigningRequest
  metadata: {name: request}
  spec:
    signerName: example.com/signer
    expirationSeconds: 3600
    usages: [client auth]
    request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlISk1IRUNBUUF3RHpFTk1Bc0dBMVVFQXd3RWFtRnVaVEJaTUJNR0J5cUdTTTQ5QWdFR0NDcUdTTTQ5QXdFSApBMElBQlAxZS9EQ1NFYkhpZWFaT05zQ1RhZHZXM1AwMjFKNGFvRGg1VkpVVitvdVZLODJEYmZ5N0xQbFllMkozCkZIekZuNGdEbjgyeDFzSHdIWHpJK3hYWHJqYWdBREFLQmdncWhrak9QUVFEQWdOSUFEQkZBaUFocUIrbmtFMU4KVHZwOGh6Q3RrNjZuOWcydUMxU2RjeXNyOGphcE14M0lLUUloQUtLSzFKSFIxeVgyMVlYYzZWL1FhTkl5Mm1vawpZcFF1eEFBOXhMYnU0bEVBCi0tLS0tRU5EIENFUlRJRklDQVRFIFJFUVVFU1QtLS0tLQo=
  status: {conditions: [{type: Other, status: "True"}]}
- apiVersion: authorization.k8s.io/v1
  kind: SubjectAccessReview
  metadata: {}
  spec:
    user: a
    resourceAttributes:
      verb: list
      resource: pods
      labelSelector: {requirements: [{key: a, operator: In, values: [b]}]}
      fieldSelector: {rawSelector: a=b}
- {apiVersion: authorization.k8s.io/v1, kind: LocalSubjectAccessReview, metadata: {}, spec: {groups: [a], resourceAttributes: {namespace: parity, verb: get}}}
- {apiVersion: authorization.k8s.io/v1, kind: SelfSubjectAccessReview, metadata: {}, spec: {nonResourceAttributes: {path: /a, verb: get}}}
- {apiVersion: authorization.k8s.io/v1, kind: SelfSubjectRulesReview, metadata: {}, spec: {namespace: parity}}
- {apiVersion: authentication.k8s.io/v1, kind: TokenReview, metadata: {}, spec: {token: a, audiences: [b]}}
- {apiVersion: authentication.k8s.io/v1, kind: SelfSubjectReview, metadata: {}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingWebhookConfiguration
  metadata: {name: webhook}
  webhooks:
  - name: a.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Ignore
    matchPolicy: Exact
    timeoutSeconds: 1
    clientConfig: {service: &service {namespace: parity, name: none, path: /a, port: 443}}
    rules: &rules [{apiGroups: [none.example.com], apiVersions: [v1], resources: [things], operations: [CREATE], scope: Namespaced}]
    namespaceSelector: *selector
    objectSelector: *selector
    matchConditions: &conditions [{name: a, expression: "true"}]
- apiVersion: admissionregistration.k8s.io/v1
  kind: MutatingWebhookConfiguration
  metadata: {name: webhook}
  webhooks:
  - {name: a.example.com, admissionReviewVersions: [v1], sideEffects: None, reinvocationPolicy: IfNeeded, clientConfig: {url: "https://none.invalid/a"}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicy
  metadata: {name: policy}
  spec:
    failurePolicy: Ignore
    paramKind: {apiVersion: v1, kind: ConfigMap}
    matchConstraints: {matchPolicy: Exact, resourceRules: *rules}
    matchConditions: *conditions
    variables: [{name: a, expression: "1"}]
    validations: [{expression: "true", message: a, messageExpression: "'a'", reason: Invalid}]
    auditAnnotations: [{key: a, valueExpression: "'a'"}]
  status: {typeChecking: {expressionWarnings: [{fieldRef: spec.validations, warning: a}]}}
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicyBinding
  metadata: {name: binding}
  spec:
    policyName: policy
    validationActions: [Deny]
    paramRef: {name: map, namespace: parity, parameterNotFoundAction: Allow}
    matchResources: {objectSelector: *selector, excludeResourceRules: [{apiGroups: [a], apiVersions: [v1], resources: [b], resourceNames: [c], operations: ["*"]}]}
- apiVersion: admissionregistration.k8s.io/v1beta1
  kind: MutatingAdmissionPolicy
  metadata: {name: policy}
  spec:
    reinvocationPolicy: Never
    matchConstraints: {resourceRules: *rules}
    mutations:
    - {patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{}"}}
    - {patchType: JSONPatch, jsonPatch: {expression: "[JSONPatch{op: 'remove', path: '/a'}]"}}
- apiVersion: admissionregistration.k8s.io/v1beta1
  kind: MutatingAdmissionPolicyBinding
  metadata: {name: binding}
  spec: {policyName: policy, paramRef: {selector: *selector, parameterNotFoundAction: Allow}}
- apiVersion: flowcontrol.apiserver.k8s.io/v1
  kind: PriorityLevelConfiguration
  metadata: {name: level}
  spec:
    type: Limited
    limited: {nominalConcurrencyShares: 1, lendablePercent: 1, borrowingLimitPercent: 1, limitResponse: {type: Queue, queuing: {queues: 8, handSize: 2, queueLengthLimit: 5}}}
  status: &flow {conditions: [{type: A, status: "True"}]}
- apiVersion: flowcontrol.apiserver.k8s.io/v1
  kind: FlowSchema
  metadata: {name: schema}
  spec:
    priorityLevelConfiguration: {name: level}
    matchingPrecedence: 500
    distinguisherMethod: {type: ByUser}
    rules:
    - subjects: [{kind: User, user: {name: a}}, {kind: Group, group: {name: a}}, {kind: ServiceAccount, serviceAccount: {namespace: a, name: b}}]
      resourceRules: [{verbs: [get], apiGroups: [apps], resources: [deployments], namespaces: [a], clusterScope: false}]
      nonResourceRules: [{verbs: [get], nonResourceURLs: [/a]}]
  status: *flow
- apiVersion: resource.k8s.io/v1
  kind: DeviceClass
  metadata: {name: class}
  spec: {selectors: &devices [{cel: {expression: "device.driver == 'a'"}}], config: [{opaque: &opaque {driver: example.com, parameters: {a: b}}}]}
- apiVersion: resource.k8s.io/v1
  kind: ResourceClaim
  metadata: {name: claim}
  spec:
    devices:
      requests:
      - {name: one, exactly: {deviceClassName: class, allocationMode: ExactCount, count: 1, selectors: *devices}}
      - {name: two, firstAvailable: [{name: a, deviceClassName: class, allocationMode: All}]}
      constraints: [{requests: [one], matchAttribute: example.com/a}]
      config: [{requests: [two/a], opaque: *opaque}]
  status:
    allocation:
      nodeSelector: *nodes
      devices: {results: [{request: one, driver: example.com, pool: a, device: b}], config: [{source: FromClass, opaque: *opaque}]}
    reservedFor: [{resource: pods, name: a, uid: b}]
    devices: [{driver: example.com, pool: a, device: b, networkData: {interfaceName: a, ips: [10.0.0.1/24], hardwareAddress: a}}]
- apiVersion: resource.k8s.io/v1
  kind: ResourceClaimTemplate
  metadata: {name: template}
  spec: {metadata: {labels: {a: b}}, spec: {devices: {requests: [{name: one, exactly: {deviceClassName: class}}]}}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceSlice
  metadata: {name: slice}
  spec:
    driver: example.com
    nodeName: far
    pool: {name: a, generation: 1, resourceSliceCount: 1}
    devices: [{name: b, attributes: {a: {string: b}, example.com/c: {version: 1.0.0}, d: {int: 1}}, capacity: {memory: {value: 1Gi}}}]
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: things.parity.example.com}
  spec:
    group: parity.example.com
    scope: Namespaced
    names: {plural: things, singular: thing, kind: Thing, listKind: ThingList, shortNames: [th], categories: [some]}
    conversion: {strategy: None}
    versions:
    - name: v1
      served: true
      storage: true
      deprecated: true
      deprecationWarning: a
      subresources: {status: {}, scale: {specReplicasPath: .spec.count, statusReplicasPath: .status.count, labelSelectorPath: .status.selector}}
      selectableFields: [{jsonPath: .spec.name}]
      additionalPrinterColumns: [{name: A, type: string, format: date, priority: 1, jsonPath: .spec.name}]
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              required: [name]
              x-kubernetes-map-type: granular
              x-kubernetes-validations: [{rule: self.count > 0, message: a, reason: FieldValueInvalid, fieldPath: .count}]
              properties:
                name: {type: string, maxLength: 10, pattern: "^a", format: hostname, default: a}
                count: {type: integer, minimum: 0}
                list:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [key]
                  items: {type: object, required: [key], properties: {key: {type: string, enum: [a]}}}
- {apiVersion: parity.example.com/v1, kind: Thing, metadata: {name: thing}, spec: {name: ab, count: 1, list: [{key: a}]}}
- apiVersion: apiregistration.k8s.io/v1
  kind: APIService
  metadata: {name: v1.none.example.com}
  spec: {group: none.example.com, version: v1, groupPriorityMinimum: 100, versionPriority: 10, insecureSkipTLSVerify: true, service: {namespace: parity, name: none, port: 443}}
  status: {conditions: [{type: Available, status: "False"}]}
# These come last because they would affect admission of the other objects.
- apiVersion: v1
  kind: LimitRange
  metadata: {name: limits}
  spec:
    limits:
    - {type: Container, min: {cpu: 1m}, max: {cpu: "2"}, default: {cpu: "1"}, defaultRequest: {cpu: 500m}, maxLimitRequestRatio: {cpu: "4"}}
    - {type: PersistentVolumeClaim, max: {storage: 1Ti}}
- apiVersion: v1
  kind: ResourceQuota
  metadata: {name: quota}
  spec:
    hard: {pods: "10", requests.cpu: "1"}
    scopes: [NotTerminating]
    scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [high]}]}
  status: {hard: {pods: "10"}, used: {pods: "1"}}
