"""Descriptors of Protobuf schemas in a registry. Registries return the text of a schema, which ``protoc`` compiles."""

import base64
import importlib.util
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool
from google.protobuf.message import DecodeError

from fluvial.errors import SchemaError, SettingsError

COMPILE_SECONDS = 60.0
_MAIN = "fluvial-registered-schema.proto"
# Schemas import these without a reference, because Confluent's registry has them built in.
_META = """syntax = "proto3"; package confluent; import "google/protobuf/descriptor.proto";
message Meta { string doc = 1; map<string, string> params = 2; repeated string tags = 3; }
""" + "".join(
    f"extend google.protobuf.{kind}Options {{ Meta {name}_meta = 1088; }}"
    for kind, name in (
        ("File", "file"),
        ("Message", "message"),
        ("Field", "field"),
        ("Enum", "enum"),
        ("EnumValue", "enum_value"),
    )
)
_DECIMAL = """syntax = "proto3"; package confluent.type;
message Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }"""
_BUILT_IN = {
    "confluent/meta.proto": _META,
    "confluent/type/decimal.proto": _DECIMAL,
    "confluent/types/decimal.proto": _DECIMAL,
}


def require_compiler() -> None:
    """Check that schemas can be compiled.

    Raises:
        SettingsError: the package with ``protoc`` is missing.
    """
    if importlib.util.find_spec("grpc_tools") is None:
        raise SettingsError(
            "Protobuf topics need the package grpcio-tools", hint="pip install grpcio-tools googleapis-common-protos"
        )


def compile_schema(schema: str, imports: Mapping[str, str]) -> Any:
    """Return the file descriptor of a schema. ``imports`` are the schemas that it refers to, by file name.

    Raises:
        SchemaError: it is invalid, or an import is missing.
    """
    with tempfile.TemporaryDirectory(prefix="fluvial-proto-") as name:
        folder = Path(name)
        _write_files(folder, {**_BUILT_IN, **imports, _MAIN: schema})
        options = ["--descriptor_set_in=given", "--descriptor_set_out=compiled", "--include_imports", "-Ifiles"]
        command = [sys.executable, "-m", "grpc_tools.protoc", *options, *_common_types(), _MAIN]
        try:
            result = subprocess.run(command, cwd=folder, capture_output=True, timeout=COMPILE_SECONDS, check=False)  # noqa: S603
        except subprocess.TimeoutExpired:
            raise SchemaError(f"protoc does not compile it within {COMPILE_SECONDS:.0f} s") from None
        if result.returncode:
            problem = result.stderr.decode(errors="replace").strip().partition("\n")[0].replace(_MAIN, "schema")
            raise SchemaError(f"protoc rejects it: {problem}")
        compiled = descriptor_pb2.FileDescriptorSet.FromString((folder / "compiled").read_bytes())
    pool = descriptor_pool.DescriptorPool()
    for file in compiled.file:
        pool.Add(file)
    return pool.FindFileByName(_MAIN)


def _write_files(folder: Path, schemas: Mapping[str, str]) -> None:
    given = descriptor_pb2.FileDescriptorSet()
    for name, text in schemas.items():
        if (descriptor := _as_descriptor(text)) is not None:
            descriptor.name = name
            given.file.append(descriptor)
            continue
        if name.startswith("/") or ".." in PurePosixPath(name).parts:
            raise SchemaError(f"its reference {name!r} is not a relative file name")
        path = folder / "files" / name
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
        except (IsADirectoryError, NotADirectoryError, FileExistsError, ValueError):
            raise SchemaError(f"its reference {name!r} is not a file name") from None
    (folder / "given").write_bytes(given.SerializeToString())


def _as_descriptor(text: str) -> Any | None:
    """Return a schema that is a descriptor in Base64. Serializers register these, and some registries keep them so."""
    try:
        return descriptor_pb2.FileDescriptorProto.FromString(base64.b64decode(text, validate=True))
    except (ValueError, DecodeError):
        return None


def _common_types() -> list[str]:
    """Return the option with which ``google/type/money.proto`` and its siblings are found, if they are installed."""
    package = importlib.util.find_spec("google.type")
    return [f"-Igoogle/type={folder}" for folder in (package and package.submodule_search_locations) or ()]
