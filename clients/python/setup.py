"""Generates the protobuf modules and their type stubs while the package is built."""

import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py


class BuildWithProtobuf(build_py):
    def run(self) -> None:
        super().run()
        for directory in Path("proto/trireme").iterdir():
            plugins = ["python", "mypy"] + ([] if directory.name == "k8s" else ["grpc_python", "mypy_grpc"])
            outputs = [f"--{plugin}_out={self.build_lib}" for plugin in plugins]
            subprocess.run(
                [sys.executable, "-m", "grpc_tools.protoc", "-Iproto", *outputs, *directory.glob("*.proto")], check=True
            )
            Path(self.build_lib, "trireme", directory.name, "__init__.py").touch()


setup(
    cmdclass={"build_py": BuildWithProtobuf},
    # Generated code needs runtimes that are at least as new as its generator.
    install_requires=[*(f"{name}>={version(name)}" for name in ("grpcio", "protobuf")), "googleapis-common-protos", "PyYAML"],
)
