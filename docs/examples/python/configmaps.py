"""Manages a ConfigMap over gRPC. See docs/reference/grpc.md for how to run it."""

import base64
import json
import sys

import grpc

# Generates the stubs from the .proto file at startup. Requires grpcio-tools.
messages, services = grpc.protos_and_services("trireme/v1/resources.proto")

CONFIG_MAPS = messages.Resource(version="v1", resource="configmaps")
COLOURS = {
    "apiVersion": "v1",
    "kind": "ConfigMap",
    "metadata": {"name": "colours", "namespace": "default"},
    "data": {"sky": "blue"},
}


def connect(config):
    cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
    credentials = grpc.ssl_channel_credentials(
        base64.b64decode(cluster["certificate-authority-data"]),
        base64.b64decode(user["client-key-data"]),
        base64.b64decode(user["client-certificate-data"]),
    )
    return grpc.secure_channel(cluster["server"].removeprefix("https://"), credentials)


def encoded(value):
    return messages.Object(json=json.dumps(value).encode())


def compact_json(value):
    return json.dumps(value, separators=(",", ":"))


def main():
    with open(sys.argv[1], encoding="utf-8") as file:
        channel = connect(json.load(file))
    resources = services.ResourcesStub(channel)
    scope = {"resource": CONFIG_MAPS, "namespace": "default"}

    apply = {**scope, "name": "colours", "object": encoded(COLOURS), "field_manager": "example"}
    for step, dry_run in (("tried", True), ("applied", False)):
        reply = resources.Apply(messages.ApplyRequest(**apply, dry_run=dry_run))
        print(f"{step}: {compact_json(json.loads(reply.json)['data'])}")

    try:
        resources.Create(messages.CreateRequest(**scope, object=encoded(COLOURS)))
        sys.exit("creating a duplicate succeeded")
    except grpc.RpcError as error:
        # Errors carry a Kubernetes Status object.
        status = json.loads(dict(error.trailing_metadata())["trireme-status-bin"])
        print(f"refused: {status['reason']}: {status['message']}")

    selection = {**scope, "field_selector": "metadata.name=colours"}
    watch = resources.Watch(messages.WatchRequest(**selection))
    event = next(watch)
    name = json.loads(event.object.json)["metadata"]["name"]
    print(f"watched: {messages.WatchEvent.Type.Name(event.type)} {compact_json(name)}")
    watch.cancel()

    table = json.loads(resources.Table(messages.TableRequest(**selection)).json)
    print(f"shown: {compact_json(table['rows'][0]['cells'][0])}")

    reply = resources.Delete(messages.DeleteRequest(**scope, name="colours"))
    print(f"deleted: {compact_json(reply.deleted)}")


main()
