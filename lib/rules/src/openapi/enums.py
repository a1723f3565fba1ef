#!/usr/bin/env python3
"""Generates enums.txt: the values that Kubernetes publishes for each enum field of the types that Trireme serves.

The documents in Kubernetes' api/openapi-spec omit the values, so this script reads the generated Go definitions. Rerun it
when the Kubernetes version changes or a kind is added. Pass the root of the Kubernetes source:

    python3 lib/rules/src/openapi/enums.py kubernetes > lib/rules/src/openapi/enums.txt
"""

import json
import pathlib
import re
import sys
from collections.abc import Iterator

DEFINITIONS = "pkg/generated/openapi/zz_generated.openapi.go"


def served_types() -> set[str]:
    tables = pathlib.Path(__file__).resolve().parents[3] / "model/src/schema"
    names: set[str] = set()
    for table in tables.glob("*.txt"):
        names.update(re.findall(r"^io\.k8s\.api\.(\S+)", table.read_text(), re.M))
    return names


def enum_fields(source: str) -> Iterator[tuple[str, str, list[str]]]:
    """Yields the type, the field and the values of each enum."""
    type_name = ""
    field = ""
    for line in source.splitlines():
        if match := re.match(r"func (\w+)", line):
            type_name = match[1].removeprefix("schema_k8sio_api_").replace("_", ".")
        elif match := re.fullmatch(r'\t{5}"(\w+)": \{', line):
            field = match[1]
        elif match := re.match(r"\t+Enum: +\[\]interface\{\}\{(.*?)\}", line):
            yield type_name, field, json.loads(f"[{match[1]}]")


def main() -> None:
    source = pathlib.Path(sys.argv[1], DEFINITIONS).read_text()
    served = served_types()
    for type_name, field, values in sorted(enum_fields(source)):
        if type_name in served:
            print(type_name, field, ",".join(values))


if __name__ == "__main__":
    main()
