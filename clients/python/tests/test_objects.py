"""Typed objects, errors, discovery and streams."""

import os
import re
from importlib.metadata import metadata
from pathlib import Path

import grpc
import pytest
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

import trireme
from trireme import ApiError, Client
from trireme.k8s.apiextensions_v1_pb2 import CustomResourceDefinition
from trireme.k8s.core_v1_pb2 import ConfigMap, Pod
from trireme.v1 import resources_pb2, resources_pb2_grpc
from trireme.v2 import objects_pb2 as pb


def test_quick_start(capsys: pytest.CaptureFixture[str]) -> None:
    program, output = re.findall(r"```\w+\n(.*?)```", metadata("trireme")["Description"], re.DOTALL)
    exec(program)
    assert capsys.readouterr().out == output


def test_every_built_in_object_fits_its_message(client: Client) -> None:
    reflected = DescriptorPool(ProtoReflectionDescriptorDatabase(client.channel))
    kinds = [kind for kind in client.stub.Discover(pb.DiscoverRequest()).kinds if kind.type_url and "list" in kind.verbs]
    assert len(kinds) > 50
    for kind in kinds:
        assert reflected.FindMessageTypeByName(kind.type_url.split("/")[1]).name == kind.kind
        for item in client.stub.List(pb.ListRequest(target={"api_version": kind.api_version, "kind": kind.kind})).items:
            message = trireme.unpack(item)
            message.DiscardUnknownFields()
            assert message.ByteSize() == len(item.typed.value), kind.kind


def test_custom_resources_are_json(client: Client) -> None:
    schema = {"openAPIV3Schema": {"type": "object", "xKubernetesPreserveUnknownFields": True}}
    spec = {"group": "example.com", "scope": "Namespaced", "names": {"plural": "ships", "kind": "Ship"}}
    spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    client.apply(CustomResourceDefinition(metadata={"name": "ships.example.com"}, spec=spec))
    events = client.watch(CustomResourceDefinition, field_selector="metadata.name=ships.example.com")
    next(it for it in events if it.object and "Established" in str(it.object.status))
    ship = {"apiVersion": "example.com/v1", "kind": "Ship", "metadata": {"name": "argo"}, "oars": 50}
    assert client.create(ship, json=False)["oars"] == 50


def test_large_lists_have_pages_and_watches_resume(client: Client) -> None:
    for number in range(7):
        client.create(ConfigMap(metadata={"name": f"a{number}", "labels": {"large": ""}}, data={"a": "x" * 900_000}))
    for version in ("", "0"):
        assert len(list(client.list(ConfigMap, label_selector="large", resource_version=version))) == 7
    events = client.watch(ConfigMap, label_selector="large")
    *initial, end = (next(events) for _ in range(8))
    assert {(it.type, it.resource_version) for it in initial} == {("ADDED", "")} and end.type == "INITIAL_EVENTS_END"
    client.delete(ConfigMap, "a3")
    event = next(client.watch(ConfigMap, label_selector="large", resource_version=end.resource_version))
    assert (event.type, event.object.metadata.name) == ("DELETED", "a3")


def test_errors_have_details(client: Client) -> None:
    with pytest.raises(ApiError) as caught:
        client.create(Pod(metadata={"name": "a"}, spec={"containers": [{"name": f"BAD{it}"} for it in range(500)]}))
    assert (caught.value.code, caught.value.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "Invalid")
    assert "spec.containers[0].name" in caught.value.fields
    with pytest.raises(grpc.RpcError) as old:
        request = resources_pb2.GetRequest(resource={"resource": "nodes"}, name="missing")
        resources_pb2_grpc.ResourcesStub(client.channel).Get(request)
    assert ApiError(old.value).reason == "NotFound"
    for name, message in [("k8s.io.api.core.v1.Pod", "invalid k8s.io"), ("other.Type", "not the message of a built-in kind")]:
        with pytest.raises(grpc.RpcError, match=message):
            client.stub.Create(pb.WriteRequest(object={"typed": {"type_url": f"/{name}", "value": b"\x0a\xff"}}))


@pytest.mark.parametrize("text", ["", "[1]", "a: [", "current-context: missing"])
def test_bad_kubeconfigs_are_named(text: str, tmp_path: Path) -> None:
    (tmp_path / "config").write_text(text)
    with pytest.raises(trireme.KubeconfigError, match=str(tmp_path)):
        trireme.connect(tmp_path / "config")


def test_logs_and_exec(client: Client) -> None:
    container = {"name": "a", "image": os.environ["SHELL_IMAGE"], "command": ["sh", "-c", "echo first; sleep 600"]}
    client.create(Pod(metadata={"name": "a"}, spec={"containers": [container], "terminationGracePeriodSeconds": 0}))
    next(it for it in client.watch(Pod) if it.object and it.object.status.phase == "Running")
    log = client.logs("a", follow=True)
    assert next(log) == b"first\n"
    data = os.urandom(5 << 20)
    result = client.exec("a", ["sh", "-c", "cat; echo warning >&2; echo second > /proc/1/fd/1; exit 3"], data)
    assert result == trireme.ExecResult(3, data, b"warning\n")
    assert next(log) == b"".join(client.logs("a", tail_lines=1)) == b"second\n"
    assert client.exec("a", ["echo", "a b&c=d"]).stdout == b"a b&c=d\n"
    command = ["sh", "-c", "until stty size | grep '17 93'; do sleep 0.1; done"]
    start = pb.ExecRequest(start={"namespace": client.namespace, "pod": "a", "command": command, "tty": True})
    replies = client.stub.Exec(iter([start, pb.ExecRequest(resize={"width": 93, "height": 17})]), timeout=30)
    assert b"17 93" in b"".join(it.stdout for it in replies)
    with pytest.raises(ApiError, match="container b is not valid"):
        client.exec("a", ["true"], container="b")
