"""Converts between Python values and trireme.v2.Object."""

import json
from importlib import import_module
from typing import Any

from google.protobuf.message import Message

from trireme.v2.objects_pb2 import Object

Manifest = Message | dict[str, Any]


def pack(manifest: Manifest) -> Object:
    if isinstance(manifest, dict):
        return Object(json=json.dumps(manifest).encode())
    packed = Object()
    packed.typed.Pack(manifest)
    return packed


def unpack(packed: Object) -> Any:
    """Returns the message of a built-in kind, or a dictionary."""
    if packed.HasField("json"):
        return json.loads(packed.json)
    *_, group, version, kind = packed.typed.type_url.split(".")
    return getattr(import_module(f"trireme.k8s.{group}_{version}_pb2"), kind).FromString(packed.typed.value)
