"""Sequentially creates and updates ConfigMaps in one namespace with the stock Python client. Prints each confirmed
write with its revision and latency. Exits when stdin is closed.

If a response is lost, the write is retried until it succeeds or is found to have been applied. Each write has a
unique value and a precondition, so it cannot be applied twice.
"""
import json
import select
import sys
import time

import urllib3
from kubernetes import client, config

NAMESPACE, PREFIX, PAUSE_SECONDS = sys.argv[1], sys.argv[2], float(sys.argv[3])
# One write in this many is a create. The others are updates.
CREATE_EVERY = 4
# Connect and read timeouts in seconds. Leader failover takes much less time.
TIMEOUTS = (2, 20)
RETRY_SECONDS = 0.02

config.load_kube_config()
api = client.CoreV1Api()
padding = "x" * 512


def write_with_retry(name, value, write):
    """Retries the write until it is applied, and returns the object's new revision."""
    while True:
        try:
            try:
                return write().metadata.resource_version
            except client.exceptions.ApiException as error:
                if error.status != 409:
                    raise
                found = api.read_namespaced_config_map(name, NAMESPACE, _request_timeout=TIMEOUTS)
                if found.data["value"] != str(value):
                    sys.exit(f"{name}: {error.reason}, and its value is {found.data['value']} instead of {value}")
                return found.metadata.resource_version
        except client.exceptions.ApiException as error:
            if error.status not in (429, 500, 503, 504):
                sys.exit(f"{name}: {error.status} {error.reason} {error.body}")
        except (urllib3.exceptions.HTTPError, OSError):
            # The connection failed. The next attempt reveals whether the write was applied.
            pass
        time.sleep(RETRY_SECONDS)


revisions = []
value = 0
while not select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
    value += 1
    create = value % CREATE_EVERY == 1
    number = len(revisions) if create else value * 7919 % len(revisions)
    name = f"{PREFIX}-{number}"
    body = {"metadata": {"name": name, "labels": {"writer": PREFIX}}, "data": {"value": str(value), "padding": padding}}
    if create:
        write = lambda: api.create_namespaced_config_map(NAMESPACE, body, _request_timeout=TIMEOUTS)
    else:
        body["metadata"]["resourceVersion"] = revisions[number]
        write = lambda: api.replace_namespaced_config_map(name, NAMESPACE, body, _request_timeout=TIMEOUTS)
    begin = time.monotonic()
    revision = write_with_retry(name, value, write)
    seconds = time.monotonic() - begin
    if create:
        revisions.append(revision)
    else:
        revisions[number] = revision
    print(json.dumps({"revision": int(revision), "name": name, "value": value, "seconds": seconds}), flush=True)
