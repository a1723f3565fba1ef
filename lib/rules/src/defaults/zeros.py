#!/usr/bin/env python3
"""Generates zeros.txt: for each type, the fields for which Kubernetes treats the zero value as unset.

Only the Go declarations contain this information. Rerun this script when the Kubernetes version changes. Pass the
directory that contains the modules api, apimachinery, apiextensions-apiserver and kube-aggregator:

    python3 lib/rules/src/defaults/zeros.py k8s.io > lib/rules/src/defaults/zeros.txt
"""

import pathlib
import re
import sys

modules = pathlib.Path(sys.argv[1])
tables = pathlib.Path(__file__).resolve().parents[3] / "model/src/schema"
names = {name for table in tables.glob("*.txt") for name in re.findall(r"^io\.k8s\.(\S+)", table.read_text(), re.M)}

for name in sorted(names):
    *package, short = name.split(".")
    source = "".join(path.read_text() for path in modules.joinpath(*package).glob("types*.go"))
    declared = re.search(rf"^type {short} struct {{\n(.*?)^}}", source, re.M | re.S)
    fields = []
    for kind, tag in re.findall(r'^\t(?:\w+ +)?([^\s/]+) +`[^`]*json:"([^"]*)"', declared[1] if declared else "", re.M):
        field, *options = tag.split(",")
        if field and not kind.startswith("*"):
            fields.append(field if "omitempty" in options else field + "!")
    if fields:
        print("io.k8s." + name, *fields)
