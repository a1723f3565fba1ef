"""Generates valid pods that consume their own resources and metadata, and in-place resizes for them."""

import copy
import random
import string
from fractions import Fraction
from typing import NamedTuple

from servers import Object

IMAGE = "parity.invalid/probe:1"
SETTINGS = {"metadata": {"name": "settings"}, "data": {"PLAIN": "text", "NESTED": "$(PLAIN)", "OVERRIDDEN": "map", "a.b-c": ""}}
# Each pod-level value covers three containers with the largest container value, so every combination is valid.
CONTAINER_VALUES = {
    "requests": {
        "cpu": ["1m", "10m", "33m", "0.05"],
        "memory": ["8Mi", "20M", "30000001", "40Mi"],
        "ephemeral-storage": ["1Mi", "5M"],
    },
    "limits": {"cpu": ["75m", "91m", "0.1"], "memory": ["48Mi", "64Mi", "70M", "0.125Gi"], "ephemeral-storage": ["64Mi", "100M"]},
}
POD_VALUES = {
    "requests": {"cpu": ["300m", "305m"], "memory": ["384Mi", "410M"]},
    "limits": {"cpu": ["310m", "321m", "0.33"], "memory": ["400Mi", "450M", "0.5Gi"]},
}
# The largest CPU request that the values above can produce.
MAX_POD_MILLICORES = 330
BYTE_DIVISORS = ["1", "1k", "1Ki", "1M", "1Mi", "1G", "1Gi"]
DIVISORS = {"cpu": ["1", "1m", "1m"], "memory": BYTE_DIVISORS, "ephemeral-storage": BYTE_DIVISORS}
METADATA_FIELDS = """
    metadata.name metadata.namespace metadata.uid metadata.labels['app'] metadata.labels['missing']
    metadata.annotations['example.com/note']
""".split()
ENV_FIELDS = (
    METADATA_FIELDS + "spec.nodeName spec.serviceAccountName status.hostIP status.hostIPs status.podIP status.podIPs".split()
)
VOLUME_FIELDS = METADATA_FIELDS + ["metadata.labels", "metadata.annotations"]
NOTES = ["", "two words", 'a "quoted" \\ text', "tab\there", "naïve ☃", "$(PLAIN)", "bell\a and no-break\u00a0space"]
EXPANSION_FRAGMENTS = """
    $(FIELD_0) $(TEXT_0) $(TEXT_1) $(limits.memory) $(PLAIN) $(NESTED) $(MAP_PLAIN) $(FROM_IMAGE) $(OVERRIDDEN) $(MISSING)
    $(KUBERNETES_SERVICE_PORT) $$(FIELD_0) $$ $ $( ) $() $PLAIN text
""".split()
SUFFIXES = {"m": Fraction(1, 1000), "": Fraction(1)}
for exponent, prefix in enumerate("kMGT", 1):
    SUFFIXES[prefix] = Fraction(1000**exponent)
    SUFFIXES[f"{prefix.upper()}i"] = Fraction(1024**exponent)


class Case(NamedTuple):
    name: str
    pod: Object
    # Strategic merge patches for the `resize` subresource.
    resizes: list[Object]


def parse_quantity(quantity: str) -> Fraction:
    number = quantity.rstrip(string.ascii_letters)
    return Fraction(number) * SUFFIXES[quantity.removeprefix(number)]


def all_containers(spec: Object) -> list[Object]:
    return [*spec.get("initContainers", []), *spec["containers"]]


def resource_selectors(spec: Object) -> dict[str, Object]:
    """Returns each resourceFieldRef of a generated pod, keyed by the field of an observation that shows its value."""
    downward, projected = spec["volumes"]
    volumes = {"downward": downward, "projected": projected["projected"]["sources"][0]}
    sources = {}
    for container in all_containers(spec):
        for variable in container["env"]:
            sources[f"{container['name']}.env {variable['name']}"] = variable.get("valueFrom", {})
        for directory, volume in volumes.items():
            for item in volume["downwardAPI"]["items"]:
                sources[f"{container['name']}.file /{directory}/{item['path']}"] = item
    return {field: source["resourceFieldRef"] for field, source in sources.items() if "resourceFieldRef" in source}


class Generator:
    """Generates the case for one seed."""

    def __init__(self, seed: int) -> None:
        self.name = f"pod-{seed}"
        self.random = random.Random(seed)
        self.init_names = self.random.sample(["init", "sidecar"], self.random.randint(0, 2))
        self.app_names = ["app", "second"][: self.random.randint(1, 2)]
        self.container_style = self.random.choice(["none", "guaranteed", "mixed", "mixed", "mixed"])
        self.pod_style = self.random.choice(["none", "none", "guaranteed", "mixed", "mixed"])

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def resources(self, style: str, values: dict[str, dict[str, list[str]]]) -> Object:
        if style == "guaranteed":
            limits = {name: self.random.choice(values["limits"][name]) for name in ("cpu", "memory")}
            return {"requests": dict(limits), "limits": limits}

        resources: Object = {}
        for section, choices in values.items():
            for name, quantities in choices.items():
                if style == "mixed" and self.chance(0.5):
                    resources.setdefault(section, {})[name] = self.random.choice(quantities)
        return resources

    def resource_references(self, container_name_probability: float) -> dict[str, Object]:
        """Returns a selector for each request and limit, under a name that states the resource and the container."""
        references = {}
        for section in ("requests", "limits"):
            for resource, divisors in DIVISORS.items():
                name = f"{section}.{resource}"
                selector = {"resource": name}
                if self.chance(0.8):
                    selector["divisor"] = self.random.choice(divisors)
                if self.chance(container_name_probability):
                    selector["containerName"] = self.random.choice(self.init_names + self.app_names)
                    name += f".of-{selector['containerName']}"
                references[name] = {"resourceFieldRef": selector}
        return references

    def expansion(self) -> str:
        return "".join(self.random.choices(EXPANSION_FRAGMENTS, k=self.random.randint(1, 4)))

    def environment(self) -> list[Object]:
        variables: list[Object] = [{"name": name, "valueFrom": source} for name, source in self.resource_references(0.3).items()]
        for index, field in enumerate(self.random.sample(ENV_FIELDS, 4)):
            variables.append({"name": f"FIELD_{index}", "valueFrom": {"fieldRef": {"fieldPath": field}}})
        for name in self.random.choices(["TEXT_0", "TEXT_1", "TEXT_2", "OVERRIDDEN"], k=4):
            variables.append({"name": name, "value": self.expansion()})
        # A reference expands only if its variable is defined earlier.
        self.random.shuffle(variables)
        return variables

    def container(self, name: str) -> Object:
        container: Object = {
            "name": name,
            "image": IMAGE,
            "imagePullPolicy": "Never",
            "command": ["probe"],
            "args": ["once" if name == "init" else "repeat", self.expansion(), self.expansion()],
            "envFrom": [{"prefix": self.random.choice(["", "MAP_"]), "configMapRef": {"name": "settings"}}],
            "env": self.environment(),
            "resources": self.resources(self.container_style, CONTAINER_VALUES),
            "volumeMounts": [{"name": volume, "mountPath": f"/{volume}"} for volume in ("downward", "projected")],
        }
        if name == "sidecar":
            container["restartPolicy"] = "Always"
        if name != "init" and self.chance(0.3):
            resource = self.random.choice(["cpu", "memory"])
            container["resizePolicy"] = [{"resourceName": resource, "restartPolicy": "RestartContainer"}]
        return container

    def volume_items(self) -> list[Object]:
        items: list[Object] = [{"path": "step", "fieldRef": {"fieldPath": "metadata.labels['step']"}}]
        items += [{"path": name, **source} for name, source in self.resource_references(1).items()]
        for field in self.random.sample(VOLUME_FIELDS, 3):
            items.append({"path": field.replace("/", "-"), "fieldRef": {"fieldPath": field}})
        self.random.choice(items)["mode"] = self.random.choice([0o400, 0o640, 0o755])
        return items

    def volumes(self) -> list[Object]:
        sources = [{"downwardAPI": {"items": self.volume_items()}}, {"configMap": {"name": "settings"}}]
        return [
            {"name": "downward", "downwardAPI": {"items": self.volume_items()}},
            {"name": "projected", "projected": {"sources": sources, "defaultMode": self.random.choice([0o440, 0o644])}},
        ]

    def resized(self, resources: Object, style: str, values: dict[str, dict[str, list[str]]]) -> Object:
        """Returns `resources` with new CPU and memory values. The API rejects some results, such as a new QoS class."""
        if style == "guaranteed":
            return self.resources(style, values)
        resized = copy.deepcopy(resources)
        for section in values:
            for name in ("cpu", "memory"):
                if self.chance(0.7 if name in resources.get(section, {}) else 0.2):
                    resized.setdefault(section, {})[name] = self.random.choice(values[section][name])
        return resized

    def resize(self, spec: Object) -> Object:
        if "resources" in spec and self.chance(0.5):
            return {"spec": {"resources": self.resized(spec["resources"], self.pod_style, POD_VALUES)}}
        container = self.random.choice([container for container in all_containers(spec) if container["name"] != "init"])
        field = "containers" if container["name"] in self.app_names else "initContainers"
        resources = self.resized(container["resources"], self.container_style, CONTAINER_VALUES)
        return {"spec": {field: [{"name": container["name"], "resources": resources}]}}

    def case(self, node_name: str) -> Case:
        spec: Object = {
            "nodeName": node_name,
            # The reference has no CNI plugin.
            "hostNetwork": True,
            "serviceAccountName": "probe",
            "automountServiceAccountToken": False,
            "terminationGracePeriodSeconds": 1,
            "initContainers": [self.container(name) for name in self.init_names],
            "containers": [self.container(name) for name in self.app_names],
            "volumes": self.volumes(),
        }
        if resources := self.resources(self.pod_style, POD_VALUES):
            spec["resources"] = resources
        if self.chance(0.3):
            spec["securityContext"] = {"fsGroup": 2000}
        metadata = {
            "name": self.name,
            "labels": {"app": "probe", "step": "created"},
            "annotations": {"example.com/note": self.random.choice(NOTES)},
        }
        return Case(self.name, {"metadata": metadata, "spec": spec}, [self.resize(spec) for _ in range(2)])
