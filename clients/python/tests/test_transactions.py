"""Atomic transactions."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml

import trireme
from trireme import ApiError, Client
from trireme.k8s.authentication_v1_pb2 import TokenRequest
from trireme.k8s.core_v1_pb2 import ConfigMap, Namespace, Pod, ResourceQuota, Secret, Service, ServiceAccount
from trireme.k8s.rbac_v1_pb2 import Role, RoleBinding
from trireme.v2 import objects_pb2 as pb


def config(name: str, value: object = "") -> ConfigMap:
    return ConfigMap(metadata={"name": name, "labels": {"test": ""}}, data={"value": str(value)})


def stored(client: Client) -> dict[str, str]:
    return {it.metadata.name: it.data["value"] for it in client.list(ConfigMap, label_selector="test")}


def service(name: str, node_port: int = 0) -> Service:
    return Service(metadata={"name": name}, spec={"type": "NodePort", "ports": [{"port": 80, "nodePort": node_port}]})


def grant(name: str, resources: list[str]) -> list[Role | RoleBinding]:
    role = Role(metadata={"name": name}, rules=[{"apiGroups": ["*"], "resources": resources, "verbs": ["create", "list"]}])
    subjects = [{"kind": "ServiceAccount", "name": "robot"}]
    return [role, RoleBinding(metadata={"name": name}, roleRef={"kind": "Role", "name": name}, subjects=subjects)]


def test_later_operations_see_earlier_ones(client: Client) -> None:
    client.namespace += "-new"
    spec = {"serviceAccountName": "robot", "containers": [{"name": "a", "image": "a"}], "schedulerName": "none"}
    release = [Namespace(metadata={"name": client.namespace}), ServiceAccount(metadata={"name": "robot"}), config("a")]
    release += [Pod(metadata={"name": "a"}, spec=spec), service("a", 30080)]
    client.transact(create=release, dry_run=True)
    with pytest.raises(ApiError, match=r"operations\[5\].*already allocated"):
        client.transact(create=[*release, service("b", 30080)])
    assert stored(client) == {}
    client.transact(create=release)
    client.transact(delete=[client.reference(Service, "a")], create=[service("b", 30080)])
    assert [it.metadata.name for it in client.list(Service)] == ["b"]


def test_a_quota_counts_all_objects(client: Client) -> None:
    client.create(ResourceQuota(metadata={"name": "a"}, spec={"hard": {"secrets": {"string": "2"}}}))
    next(it for it in client.watch(ResourceQuota) if it.object and it.object.status.used)
    secrets = [Secret(metadata={"name": name}) for name in "abc"]
    with pytest.raises(ApiError, match="exceeded quota"):
        client.transact(create=secrets)
    client.transact(create=secrets[:2])
    assert client.get(ResourceQuota, "a").status.used["secrets"].string == "2"


def test_preconditions_and_limits(client: Client) -> None:
    version, target = client.create(config("a")).metadata.resourceVersion, client.reference(ConfigMap, "a")
    for wrong in [{"absent": True}, {"uid": "other"}, {"resource_version": "1"}, {"target": client.reference(Pod, "a")}]:
        with pytest.raises(ApiError, match=r"preconditions\[0\].*Precondition failed"):
            client.transact(require=[pb.Precondition(**{"target": target} | wrong)], create=[config("b")])
    for names, size, message in [
        ("bb", 0, "twice"),
        ("", 0, "1 to 1000"),
        (range(1001), 0, "1 to 1000"),
        (range(9), 10**6, "large"),
    ]:
        with pytest.raises(ApiError, match=message):
            client.transact(apply=[config(str(name), "x" * size) for name in names])
    client.transact(require=[pb.Precondition(target=target, resource_version=version)], create=[config("c")])
    assert stored(client).keys() == {"a", "c"}


def test_a_watch_resumes_within_a_transaction(client: Client) -> None:
    first, second = client.transact(create=[config("a"), config("b")])
    assert first == client.get(ConfigMap, "a")
    assert next(client.watch(ConfigMap, resource_version=first.metadata.resourceVersion)).object == second


def test_concurrent_transfers_keep_their_sum(client: Client) -> None:
    client.transact(create=[config(name, 0) for name in "abc"])

    def transfer(names: str) -> None:
        while True:
            assert sum(map(int, stored(client).values())) == 0
            accounts = [client.get(ConfigMap, name) for name in names]
            for account, amount in zip(accounts, (-1, 1), strict=True):
                account.data["value"] = str(int(account.data["value"]) + amount)
            try:
                client.transact(update=accounts)
                return
            except ApiError as error:
                assert error.reason == "Conflict"

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(transfer, ["ab", "bc"] * 20))
    assert stored(client) == {"a": "-20", "b": "0", "c": "20"}


def test_rbac_applies_to_each_object(client: Client, tmp_path: Path) -> None:
    client.transact(create=[ServiceAccount(metadata={"name": "robot"}), *grant("own", ["configmaps", "roles", "rolebindings"])])
    target = client.reference(ServiceAccount, "robot")
    target.subresource = "token"
    issued = trireme.unpack(client.stub.Create(pb.WriteRequest(target=target, object=trireme.pack(TokenRequest(spec={})))))
    kubeconfig = yaml.safe_load(Path(os.environ["KUBECONFIG"]).read_text())
    kubeconfig["users"][0]["user"] = {"token": issued.status.token}
    (tmp_path / "config").write_text(yaml.safe_dump(kubeconfig), encoding="utf-8-sig", newline="\r\n")
    with trireme.connect(tmp_path / "config") as robot:
        robot.namespace = client.namespace
        for forbidden in [
            lambda: robot.transact(create=[config("a"), Secret(metadata={"name": "a"})]),
            lambda: robot.transact(create=[config("a"), *grant("more", ["secrets"])]),
            lambda: robot.transact(create=[config("a")], require=[pb.Precondition(target=robot.reference(Secret, "a"))]),
            lambda: robot.exec("a", ["true"]),
            lambda: next(robot.logs("a")),
        ]:
            with pytest.raises(ApiError, match="forbidden"):
                forbidden()
        robot.transact(create=[config("b"), *grant("less", ["configmaps"])])
    assert stored(client).keys() == {"b"}
