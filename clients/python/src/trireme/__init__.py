"""A client for Trireme's typed gRPC API."""

from trireme.client import Client, Event, ExecResult, connect
from trireme.encoding import pack, unpack
from trireme.errors import ApiError
from trireme.kubeconfig import KubeconfigError

__all__ = ["ApiError", "Client", "Event", "ExecResult", "KubeconfigError", "connect", "pack", "unpack"]
