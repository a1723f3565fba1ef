#!/usr/bin/env python3
"""Generates types.txt: every type reachable from a served kind, with JSON names, protobuf field numbers and merge rules.

Field numbers come from the .proto files of the Go modules k8s.io/api and k8s.io/apimachinery, JSON names and the types of
lists from the k8s-openapi crate. Rerun this script when the Kubernetes version changes, and review the diff:

    python3 lib/model/src/schema/generate.py ~/go/pkg/mod/k8s.io/{api,apimachinery}@v0.36.3 \
        ~/.cargo/registry/src/*/k8s-openapi-0.29.0/src/v1_36 > lib/model/src/schema/types.txt
"""

import pathlib
import re
import sys

*proto_roots, openapi_root = (pathlib.Path(argument) for argument in sys.argv[1:])

META = "io.k8s.apimachinery.pkg.apis.meta.v1."
CORE = "io.k8s.api.core.v1."
GROUPS = "io.k8s.api.scheduling.v1alpha2."
ADMISSION = "io.k8s.api.admissionregistration.v1."
KINDS = pathlib.Path(__file__).resolve().parent.parent / "kinds"
# Kinds from other projects, whose type tables are written by hand.
HANDWRITTEN = "apiextensions apiregistration chaos coscheduling gateway_api istio metallb metrics multus".split()


def declared(source):
    """Yields the type names of the kinds in the Rust file of one API group."""
    for constructor, row in re.findall(r"\b(core|grouped|review)\(\s*([^()]*?)RuleSet::\w+,?\s*\)", source):
        arguments = [argument.strip() for argument in row.split(",")]
        if constructor == "core":
            yield CORE + arguments[0].strip('"')
            continue
        package = arguments[1]
        if package == "PACKAGE":
            package = re.search(r"PACKAGE: &str = (\S+);", source).group(1)
        yield package.strip('"') + "." + arguments[2].strip('"')


def served():
    """Yields the type names of the built-in kinds, by API group and kind."""
    for path in sorted(KINDS.glob("*.rs")):
        if path.stem not in HANDWRITTEN:
            yield from sorted(declared(path.read_text()), key=lambda name: name.rpartition(".")[2].lower())


# The served kinds, plus the types of subresources and request options.
ROOTS = (
    list(served())
    + [
        "io.k8s.api.authentication.v1.TokenRequest",
        "io.k8s.api.policy.v1.Eviction",
        "io.k8s.api.autoscaling.v1.Scale",
    ]
    + [META + kind for kind in "ListMeta Status DeleteOptions CreateOptions UpdateOptions PatchOptions".split()]
)

# Messages with a special JSON representation.
SPECIAL = {
    "io.k8s.apimachinery.pkg.api.resource.Quantity": "quantity",
    "io.k8s.apimachinery.pkg.util.intstr.IntOrString": "int-or-string",
    "io.k8s.apimachinery.pkg.runtime.RawExtension": "raw",
    META + "Time": "time",
    META + "MicroTime": "micro-time",
    META + "FieldsV1": "fields",
    "io.k8s.api.authentication.v1.ExtraValue": "strings",
    "io.k8s.api.authorization.v1.ExtraValue": "strings",
    "io.k8s.api.certificates.v1.ExtraValue": "strings",
}

# Strategic merge patch rules, from the patchStrategy and patchMergeKey tags of the Kubernetes types.
CONTAINER = {
    "ports": "merge:containerPort", "env": "merge:name", "volumeMounts": "merge:mountPath",
    "volumeDevices": "merge:devicePath",
}
PATCH = {
    META + "ObjectMeta": {"finalizers": "merge:", "ownerReferences": "merge:uid"},
    CORE + "PodSpec": {
        "volumes": "merge,retainKeys:name", "initContainers": "merge:name", "containers": "merge:name",
        "ephemeralContainers": "merge:name", "imagePullSecrets": "merge:name", "hostAliases": "merge:ip",
        "topologySpreadConstraints": "merge:topologyKey", "schedulingGates": "merge:name",
        "resourceClaims": "merge,retainKeys:name",
    },
    CORE + "Container": CONTAINER,
    CORE + "EphemeralContainerCommon": CONTAINER,
    CORE + "PodStatus": {
        "conditions": "merge:type", "podIPs": "merge:ip", "hostIPs": "merge:ip",
        "resourceClaimStatuses": "merge,retainKeys:name",
    },
    CORE + "ComponentStatus": {"conditions": "merge:type"},
    CORE + "ServiceSpec": {"ports": "merge:port"},
    CORE + "ServiceStatus": {"conditions": "merge:type"},
    CORE + "ReplicationControllerStatus": {"conditions": "merge:type"},
    CORE + "ServiceAccount": {"secrets": "merge:name"},
    CORE + "NodeSpec": {"podCIDRs": "merge:"},
    CORE + "NodeStatus": {"conditions": "merge:type", "addresses": "merge:type"},
    CORE + "NamespaceStatus": {"conditions": "merge:type"},
    CORE + "PersistentVolumeClaimStatus": {"conditions": "merge:type"},
    "io.k8s.api.apps.v1.DaemonSetStatus": {"conditions": "merge:type"},
    "io.k8s.api.apps.v1.StatefulSetStatus": {"conditions": "merge:type"},
    "io.k8s.api.autoscaling.v2.HorizontalPodAutoscalerStatus": {"conditions": "merge:type"},
    "io.k8s.api.batch.v1.JobStatus": {"conditions": "merge:type"},
    "io.k8s.api.networking.v1.ServiceCIDRStatus": {"conditions": "merge:type"},
    "io.k8s.api.flowcontrol.v1.FlowSchemaStatus": {"conditions": "merge:type"},
    "io.k8s.api.flowcontrol.v1.PriorityLevelConfigurationStatus": {"conditions": "merge:type"},
    "io.k8s.api.policy.v1.PodDisruptionBudgetSpec": {"selector": "replace:"},
    "io.k8s.api.policy.v1.PodDisruptionBudgetStatus": {"conditions": "merge:type"},
    "io.k8s.api.resource.v1.ResourceClaimStatus": {"reservedFor": "merge:uid"},
    "io.k8s.api.storage.v1.CSINodeSpec": {"drivers": "merge:name"},
    "io.k8s.api.apps.v1.DeploymentSpec": {"strategy": "retainKeys:"},
    "io.k8s.api.apps.v1.DeploymentStatus": {"conditions": "merge:type"},
    "io.k8s.api.apps.v1.ReplicaSetStatus": {"conditions": "merge:type"},
    ADMISSION + "MutatingWebhookConfiguration": {"webhooks": "merge:name"},
    ADMISSION + "ValidatingWebhookConfiguration": {"webhooks": "merge:name"},
    ADMISSION + "MutatingWebhook": {"matchConditions": "merge:name"},
    ADMISSION + "ValidatingWebhook": {"matchConditions": "merge:name"},
    ADMISSION + "MutatingAdmissionPolicySpec": {"matchConditions": "merge:name"},
    ADMISSION.replace("v1", "v1beta1") + "MutatingAdmissionPolicySpec": {"matchConditions": "merge:name"},
    ADMISSION + "ValidatingAdmissionPolicySpec": {"matchConditions": "merge:name", "variables": "merge:name"},
    GROUPS + "PodGroupSpec": {"resourceClaims": "merge,retainKeys:name"},
    GROUPS + "PodGroupTemplate": {"resourceClaims": "merge,retainKeys:name"},
    GROUPS + "PodGroupStatus": {
        "conditions": "merge:type", "resourceClaimStatuses": "merge,retainKeys:name",
    },
}

# Structs that are atomic for server-side apply.
ATOMIC = {CORE + name for name in (
    "ConfigMapKeySelector SecretKeySelector FileKeySelector LocalObjectReference ObjectReference NodeSelector "
    "NodeSelectorTerm ObjectFieldSelector ResourceFieldSelector TypedLocalObjectReference EndpointAddress "
    "EndpointPort").split()} | {
    META + "LabelSelector", META + "OwnerReference", "io.k8s.api.discovery.v1.EndpointPort",
    "io.k8s.api.autoscaling.v1.CrossVersionObjectReference",
    *(
        package + name
        for package in (ADMISSION, ADMISSION.replace("v1", "v1beta1"))
        for name in "MatchResources NamedRuleWithOperations ParamKind ParamRef Variable".split()
    ),
    "io.k8s.api.rbac.v1.RoleRef", "io.k8s.api.rbac.v1.Subject", "io.k8s.api.networking.v1.ServiceBackendPort",
}

# Embedded Go structs: JSON inlines their fields, while protobuf has a nested message.
INLINED = {
    "VolumeSource", "PersistentVolumeSource", "EphemeralContainerCommon", "ProbeHandler", "LocalObjectReference",
    "IngressRuleValue", "Rule", "RuleWithOperations", "DeviceConfiguration",
}

# List map keys. k8s-openapi's merge code omits keys that have a default.
EXTRA_KEYS = {
    (CORE + "PodSpec", "topologySpreadConstraints"): ["topologyKey", "whenUnsatisfiable"],
    (CORE + "ServiceSpec", "ports"): ["port", "protocol"],
    (CORE + "Container", "ports"): ["containerPort", "protocol"],
    (CORE + "EphemeralContainerCommon", "ports"): ["containerPort", "protocol"],
}

# Lists that k8s-openapi treats as list maps, although only strategic merge patch has keys for them.
ATOMIC_LISTS = {(CORE + "PodStatus", "hostIPs"), ("io.k8s.api.apps.v1.StatefulSetSpec", "volumeClaimTemplates")}


def squash(name):
    return name.replace("_", "").replace("r#", "").lower()


# From k8s-openapi: definition -> {squashed: JSON name}, and definition -> {squashed field: list or map type}.
properties, merges = {}, {}
for path in sorted(openapi_root.rglob("*.rs")):
    text = path.read_text()
    found = re.search(r'fn schema_name\(\) -> std::borrow::Cow<\'static, str> \{\s*"([^"]+)"', text)
    if not found:
        continue
    definition = found.group(1)
    schema = text[text.index("fn json_schema("):]
    names = re.findall(r'^ {16}"([^"]+)": [({_]', schema, re.M)
    properties[definition] = {squash(name): name for name in names}
    rules = {}
    for kind, field in re.findall(r"merge_strategies::(\w+::\w+)\(\s*&mut self\.([\w#]+)", text):
        rules[squash(field).rstrip("_")] = kind.replace("::", "-")
    for field, keys in re.findall(r"list::map\(\s*&mut self\.([\w#]+),\s*other\.[\w#]+,\s*&\[([^\]]*)\]", text):
        # Kubernetes does not support nested keys, so such a list is replaced atomically.
        if direct_keys := re.findall(r"lhs\.(\w+) ==", keys):
            rules[squash(field)] = "list-map:" + ",".join(direct_keys)
    merges[definition] = rules

json_names_by_key = {}
for names in properties.values():
    for key, name in names.items():
        json_names_by_key.setdefault(key, set()).add(name)

# From the .proto files: definition -> [(number, field, container, type)].
SCALARS = {"string", "bool", "int32", "int64", "double", "bytes"}
messages = {}
for path in sorted(path for root in proto_roots for path in root.rglob("generated.proto")):
    text = re.sub(r"//.*", "", path.read_text())
    package = "io.k8s." + re.search(r"^package k8s\.io\.(\S+);", text, re.M).group(1) + "."
    for name, body in re.findall(r"^message (\w+) \{(.*?)^\}", text, re.M | re.S):
        fields = messages[package + name] = []
        for label, kind, field, number in re.findall(r"(optional|repeated|map<string,) ([\w.]+)>? (\w+) = (\d+);", body):
            if kind not in SCALARS:
                kind = kind.replace(".k8s.io.", "io.k8s.") if "." in kind else package + kind
            fields.append((number, field, {"optional": "", "repeated": "[]"}.get(label, "{}"), kind))


def json_name(definition, field, parent):
    key = squash(field)
    for names in (properties.get(definition), properties.get(parent) if definition not in properties else None):
        if names and key in names:
            return names[key]
    if definition in properties:
        return None
    names = json_names_by_key.get(key, set())
    if len(names) == 1:
        return next(iter(names))
    return field


out, done, queue = [], set(), [(root, None) for root in ROOTS]
while queue:
    definition, parent = queue.pop(0)
    if definition in done:
        continue
    done.add(definition)
    lines = []
    for number, field, container, kind in messages[definition]:
        target = None if kind in SCALARS else kind
        shape = SPECIAL.get(kind, kind)
        inlined = target and target.rsplit(".", 1)[1] in INLINED and squash(field) == target.rsplit(".", 1)[1].lower()
        key = None if inlined and definition not in properties else json_name(definition, field, parent)
        if key is None:
            if target is None or target.rsplit(".", 1)[1] not in INLINED:
                print(f"{definition}.{field} is not in JSON", file=sys.stderr)
                continue
            lines.append(f" {number} ... {shape}")
            queue.append((target, definition))
            continue
        rules = []
        merge = merges.get(definition, merges.get(parent, {})).get(squash(field))
        keys = EXTRA_KEYS.get((definition, key))
        if keys:
            merge = "list-map:" + ",".join(keys)
        if (definition, key) in ATOMIC_LISTS:
            merge = "list-atomic"
        if merge and merge != "map-granular" and not (merge == "list-atomic"):
            if merge.startswith("list-map:"):
                target_names = properties.get(target, {})
                merge = "list-map:" + ",".join(
                    target_names.get(squash(part).rstrip("_"), part) for part in merge[9:].split(","))
            rules.append(merge)
        patch = PATCH.get(definition, {}).get(key)
        if patch:
            rules.append("patch-" + patch)
        lines.append(" ".join([f" {number} {key} {container}{shape}"] + rules))
        if target and target not in SPECIAL:
            queue.append((target, definition))
    mark = " atomic" if definition in ATOMIC else ""
    out.append(definition + mark)
    out.extend(lines)

print("\n".join(out))
