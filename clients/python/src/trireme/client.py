"""The client of trireme.v2.Objects."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, TypeVar, overload

import grpc
from google.protobuf.message import Message

from trireme.encoding import Manifest, pack, unpack
from trireme.errors import api_errors
from trireme.kubeconfig import open_channel
from trireme.v2 import objects_pb2 as pb
from trireme.v2.objects_pb2_grpc import ObjectsStub

# Longer than the server's own timeout.
TIMEOUT_S = 70
STDIN_CHUNK_BYTES = 1 << 20

M = TypeVar("M", bound=Message)
# A message class, whose objects are messages, or an API version and a kind, whose objects are dictionaries.
Kind = type[Message] | tuple[str, str]


@dataclass(frozen=True)
class Event:
    type: str
    object: Any
    resource_version: str


@dataclass(frozen=True)
class ExecResult:
    exit_code: int
    stdout: bytes
    stderr: bytes


class Client:
    """A namespace of None means the client's own. In `list` and `watch`, "" means all namespaces."""

    def __init__(self, channel: grpc.Channel, namespace: str = "default", field_manager: str = "trireme-python") -> None:
        self.channel, self.namespace, self.field_manager = channel, namespace, field_manager
        self.stub = ObjectsStub(channel)

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.channel.close()

    @cached_property
    def _kinds(self) -> dict[str, tuple[str, str]]:
        with api_errors():
            served = self.stub.Discover(pb.DiscoverRequest(), timeout=TIMEOUT_S).kinds
        return {kind.type_url.rpartition("/")[2]: (kind.api_version, kind.kind) for kind in served}

    def reference(self, kind: Kind, name: str = "", namespace: str | None = None) -> pb.Reference:
        names = kind if isinstance(kind, tuple) else self._kinds.get(kind.DESCRIPTOR.full_name)
        if names is None:
            raise ValueError(f"{kind} is not a kind that the server serves")
        namespace = self.namespace if namespace is None else namespace
        return pb.Reference(api_version=names[0], kind=names[1], name=name, namespace=namespace)

    @overload
    def get(self, kind: type[M], name: str, namespace: str | None = None) -> M: ...
    @overload
    def get(self, kind: tuple[str, str], name: str, namespace: str | None = None) -> dict[str, Any]: ...
    def get(self, kind: Kind, name: str, namespace: str | None = None) -> Any:
        return _call(self.stub.Get, pb.GetRequest(target=self.reference(kind, name, namespace), json=isinstance(kind, tuple)))

    def list(self, kind: Kind, namespace: str | None = None, **options: Any) -> Iterator[Any]:
        """Yields the objects of all pages. The options are fields of ListRequest, such as label_selector."""
        request = pb.ListRequest(target=self.reference(kind, "", namespace), json=isinstance(kind, tuple), **options)
        while True:
            with api_errors():
                page = self.stub.List(request, timeout=TIMEOUT_S)
            yield from map(unpack, page.items)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def watch(self, kind: Kind, namespace: str | None = None, **options: Any) -> Iterator[Event]:
        """Yields the events of one watch. The options are fields of WatchRequest, such as resource_version."""
        request = pb.WatchRequest(target=self.reference(kind, "", namespace), json=isinstance(kind, tuple), **options)
        with api_errors():
            for event in self.stub.Watch(request):
                changed = unpack(event.object) if event.HasField("object") else None
                yield Event(pb.WatchEvent.Type.Name(event.type), changed, event.resource_version)

    def create(self, manifest: Manifest, **options: Any) -> Any:
        """The options of all writes are fields of WriteOptions, such as dry_run."""
        return _call(self.stub.Create, self._write(manifest, self._options([manifest], options)))

    def update(self, manifest: Manifest, **options: Any) -> Any:
        return _call(self.stub.Update, self._write(manifest, self._options([manifest], options)))

    def apply(self, manifest: Manifest, **options: Any) -> Any:
        return _call(self.stub.Apply, self._write(manifest, self._options([manifest], options)))

    def delete(self, kind: Kind, name: str, namespace: str | None = None) -> None:
        _call(self.stub.Delete, pb.DeleteRequest(target=self.reference(kind, name, namespace)))

    def transact(
        self,
        *,
        require: Iterable[pb.Precondition] = (),
        delete: Iterable[pb.Reference] = (),
        create: Sequence[Manifest] = (),
        update: Sequence[Manifest] = (),
        apply: Sequence[Manifest] = (),
        **options: Any,
    ) -> Sequence[Any]:
        """Commits all operations, in the order of the parameters, or none. Returns their objects."""
        operations = [
            *(pb.Operation(delete=pb.DeleteRequest(target=target)) for target in delete),
            *(pb.Operation(create=self._write(manifest)) for manifest in create),
            *(pb.Operation(update=self._write(manifest)) for manifest in update),
            *(pb.Operation(apply=self._write(manifest)) for manifest in apply),
        ]
        shared = self._options([*create, *update, *apply], options)
        request = pb.TransactRequest(preconditions=require, operations=operations, options=shared)
        with api_errors():
            return [unpack(result.object) for result in self.stub.Transact(request, timeout=TIMEOUT_S).results]

    def logs(self, pod: str, namespace: str | None = None, **options: Any) -> Iterator[bytes]:
        """Yields chunks of a log. The options are fields of LogsRequest, such as follow."""
        with api_errors():
            for chunk in self.stub.Logs(pb.LogsRequest(namespace=namespace or self.namespace, pod=pod, **options)):
                yield chunk.data

    def exec(
        self, pod: str, command: Sequence[str], stdin: bytes = b"", namespace: str | None = None, container: str = ""
    ) -> ExecResult:
        """Runs a command until it exits."""
        namespace = namespace or self.namespace
        start = pb.ExecRequest.Start(namespace=namespace, pod=pod, container=container, command=command, stdin=bool(stdin))
        chunks = (pb.ExecRequest(stdin=stdin[at : at + STDIN_CHUNK_BYTES]) for at in range(0, len(stdin), STDIN_CHUNK_BYTES))
        with api_errors():
            *output, last = self.stub.Exec(iter([pb.ExecRequest(start=start), *chunks]))
        return ExecResult(last.exit_code, b"".join(it.stdout for it in output), b"".join(it.stderr for it in output))

    def _options(self, manifests: Sequence[Manifest], options: dict[str, Any]) -> pb.WriteOptions:
        defaults: dict[str, Any] = {"field_manager": self.field_manager, "json": all(isinstance(it, dict) for it in manifests)}
        return pb.WriteOptions(**defaults | options)

    def _write(self, manifest: Any, options: pb.WriteOptions | None = None) -> pb.WriteRequest:
        own = manifest.get("metadata", {}).get("namespace") if isinstance(manifest, dict) else manifest.metadata.namespace
        return pb.WriteRequest(object=pack(manifest), target=pb.Reference(namespace=own or self.namespace), options=options)


def _call(method: "grpc.UnaryUnaryMultiCallable[M, pb.Object]", request: M) -> Any:
    with api_errors():
        return unpack(method(request, timeout=TIMEOUT_S))


def connect(kubeconfig: str | Path | None = None, context: str | None = None) -> Client:
    """Connects to the cluster of a kubeconfig, by default that of $KUBECONFIG or ~/.kube/config."""
    return Client(*open_channel(kubeconfig, context))
