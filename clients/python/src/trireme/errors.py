"""Errors with their google.rpc.Status details."""

from collections.abc import Iterator
from contextlib import contextmanager

import grpc
from google.rpc import error_details_pb2, status_pb2


class ApiError(Exception):
    """A failed call. `reason` is Kubernetes' reason, such as "NotFound", and `fields` maps invalid fields to their errors."""

    def __init__(self, error: grpc.RpcError) -> None:
        super().__init__(error.details())
        info, request = error_details_pb2.ErrorInfo(), error_details_pb2.BadRequest()
        for entry in error.trailing_metadata() or ():
            if entry.key == "grpc-status-details-bin":
                for detail in status_pb2.Status.FromString(entry.value).details:
                    detail.Unpack(info)
                    detail.Unpack(request)
        self.code: grpc.StatusCode = error.code()
        self.reason: str = info.reason
        self.fields: dict[str, str] = {violation.field: violation.description for violation in request.field_violations}


@contextmanager
def api_errors() -> Iterator[None]:
    try:
        yield
    except grpc.RpcError as error:
        raise ApiError(error) from error
