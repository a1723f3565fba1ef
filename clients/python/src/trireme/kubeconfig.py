"""Opens a gRPC channel with the credentials of a kubeconfig."""

import base64
import os
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import grpc
import yaml

# Ignoring one of these would connect as another user, or in another way, than the file says.
UNSUPPORTED_FIELDS = ("exec", "auth-provider", "username", "as", "as-groups", "insecure-skip-tls-verify", "proxy-url")
# The reply to the largest transaction.
MAX_MESSAGE_BYTES = 32 << 20


class KubeconfigError(Exception):
    """A kubeconfig is missing, malformed or unsupported."""


def open_channel(path: str | Path | None, context: str | None) -> tuple[grpc.Channel, str]:
    """Returns the channel and the context's namespace."""
    listed = [Path(name) for name in os.environ.get("KUBECONFIG", "").split(os.pathsep) if name]
    files = [Path(path)] if path else [file for file in listed if file.exists()] or listed or [Path.home() / ".kube/config"]
    try:
        return _open({file: yaml.safe_load(file.read_bytes()) or {} for file in files}, context)
    except (OSError, ValueError, LookupError, TypeError, AttributeError, yaml.YAMLError) as error:
        raise KubeconfigError(f"cannot use the kubeconfig {', '.join(map(str, files))}: {error}") from error


def _open(configs: dict[Path, Any], name: str | None) -> tuple[grpc.Channel, str]:
    def find(section: str, name: str | None) -> tuple[Path, dict[str, Any]]:
        for file, config in configs.items():
            for entry in config.get(f"{section}s") or []:
                if entry.get("name") == name:
                    return file.parent, entry.get(section) or {}
        raise ValueError(f"it has no {section} named {name!r}")

    def read(directory: Path, entry: dict[str, Any], field: str) -> bytes | None:
        if data := entry.get(f"{field}-data"):
            return base64.b64decode(data)
        return Path(directory, entry[field]).read_bytes() if entry.get(field) else None

    _, context = find("context", name or next(filter(None, (config.get("current-context") for config in configs.values())), None))
    cluster, user = find("cluster", context.get("cluster")), find("user", context.get("user"))
    settings = cluster[1] | user[1]
    if field := next(filter(settings.get, UNSUPPORTED_FIELDS), None):
        raise ValueError(f"{field} is not supported")
    credentials = grpc.ssl_channel_credentials(
        read(*cluster, "certificate-authority"), read(*user, "client-key"), read(*user, "client-certificate")
    )
    if token := settings.get("token") or (read(*user, "tokenFile") or b"").decode().strip():
        credentials = grpc.composite_channel_credentials(credentials, grpc.access_token_call_credentials(token))
    options: list[tuple[str, int | str]] = [("grpc.max_receive_message_length", MAX_MESSAGE_BYTES)]
    if server_name := settings.get("tls-server-name"):
        options.append(("grpc.ssl_target_name_override", server_name))
    if not (address := urlsplit(settings.get("server", "")).netloc):
        raise ValueError("the cluster's server is not a URL")
    return grpc.secure_channel(address, credentials, options), context.get("namespace") or "default"
