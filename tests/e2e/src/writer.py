"""Writes ConfigMaps of one namespace, one write after the other, by the stock client: creates, and updates of
earlier ones. Prints each write once it is certain that it happened, with the revision and how long that took. Ends with
its standard input.

A write whose answer was lost is repeated until it is answered or found done: each has a value and a precondition of its
own, so it cannot happen twice."""
import json
import select
import sys
import time

import urllib3
from kubernetes import client, config

NAMESPACE, PREFIX, PAUSE_SECONDS = sys.argv[1], sys.argv[2], float(sys.argv[3])
# Of creates; the others update.
EVERY = 4
# Nobody waits longer; a lost leader is replaced much sooner.
PATIENCE = (2, 20)
RETRY_SECONDS = 0.02

config.load_kube_config()
api = client.CoreV1Api()
padding = "x" * 512


def certain(name, value, write):
    """Repeats the write until it has happened; answers the object's new revision."""
    while True:
        try:
            try:
                return write().metadata.resource_version
            except client.exceptions.ApiException as error:
                if error.status != 409:
                    raise
                found = api.read_namespaced_config_map(name, NAMESPACE, _request_timeout=PATIENCE)
                if found.data["value"] != str(value):
                    sys.exit(f"{name}: {error.reason}, and it holds {found.data['value']} instead of {value}")
                return found.metadata.resource_version
        except client.exceptions.ApiException as error:
            if error.status not in (429, 500, 503, 504):
                sys.exit(f"{name}: {error.status} {error.reason} {error.body}")
        except (urllib3.exceptions.HTTPError, OSError):
            # The connection broke: whether it happened is seen by the next try.
            pass
        time.sleep(RETRY_SECONDS)


revisions = []
value = 0
while not select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
    value += 1
    create = value % EVERY == 1
    number = len(revisions) if create else value * 7919 % len(revisions)
    name = f"{PREFIX}-{number}"
    body = {"metadata": {"name": name, "labels": {"writer": PREFIX}}, "data": {"value": str(value), "padding": padding}}
    if create:
        write = lambda: api.create_namespaced_config_map(NAMESPACE, body, _request_timeout=PATIENCE)
    else:
        body["metadata"]["resourceVersion"] = revisions[number]
        write = lambda: api.replace_namespaced_config_map(name, NAMESPACE, body, _request_timeout=PATIENCE)
    begin = time.monotonic()
    revision = certain(name, value, write)
    seconds = time.monotonic() - begin
    if create:
        revisions.append(revision)
    else:
        revisions[number] = revision
    print(json.dumps({"revision": int(revision), "name": name, "value": value, "seconds": seconds}), flush=True)
