"""Compiles the Protobuf schemas of a registry to descriptors, with which the copier decodes external topics.

Registries return the text of a schema, so ``protoc`` runs in a subprocess. A record names its type by message indexes: the type's
position in the schema, one for each level of nesting. Protobuf represents a map as a list of a nested entry type, and serializers
differ in whether they count these types.
"""

import base64
import importlib.util
import subprocess
import sys
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any

from google.protobuf import descriptor_pb2
from google.protobuf.message import DecodeError

from fluvial.errors import SchemaError, SettingsError
from fluvial.producers.external.protobuf_text import MAP_ENTRY_MARK, rewrite_for_protoc

COMPILE_SECONDS = 60.0
_MAIN = "fluvial-registered-schema.proto"
# Schemas import these without a reference, because Confluent's registry has them built in.
_BUILT_IN = {
    # It only declares custom options, whose uses are removed.
    "confluent/meta.proto": 'syntax = "proto3";',
    "confluent/type/decimal.proto": """syntax = "proto3"; package confluent.type;
        message Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }""",
    "confluent/types/decimal.proto": 'syntax = "proto3"; import public "confluent/type/decimal.proto";',
    "confluent/type/variant.proto": """syntax = "proto3"; package confluent.type;
        message Variant { bytes metadata = 1; bytes value = 2; }""",
}


@dataclass(frozen=True, slots=True)
class CompiledSchema:
    """A schema with its imports.

    Attributes:
        files: the ``FileDescriptorProto`` of each file, after those that it imports. The last one is the schema itself.
        map_entries: the full names of the types that are entries of maps.
        undeclared_entries: the schema's own messages that protoc has generated from ``map<…>``.
    """

    files: Sequence[Any]
    map_entries: frozenset[str]
    undeclared_entries: frozenset[str]

    def find_types(self, indexes: Sequence[int]) -> list[str]:
        """Return the full names of the types that the message indexes of a record can mean, the most likely one first.

        Indexes count the messages that the registered schema declares. But serializers that work from generated code, such as
        Python's, count the entries of maps even if somebody else has registered the schema with ``map<…>``; and Java's skips
        them with ``normalize.schemas``, even if the registry keeps them.
        """
        declared = self._find_type(indexes, self.undeclared_entries)
        names = [declared or self._find_type(indexes, self.map_entries), self._find_type(indexes, ())]
        return list(dict.fromkeys(filter(None, names)))

    def _find_type(self, indexes: Sequence[int], uncounted: Collection[str]) -> str | None:
        name: str = self.files[-1].package
        messages = self.files[-1].message_type
        for index in indexes:
            counted = [message for message in messages if _qualify(name, message) not in uncounted]
            if index >= len(counted):
                return None
            name = _qualify(name, counted[index])
            messages = counted[index].nested_type
        return None if name in self.map_entries else name


def walk_messages(file: Any) -> Iterator[tuple[str, Any]]:
    """Yield the full name and the ``DescriptorProto`` of each message type in a file, also of nested ones."""
    pending = [(file.package, message) for message in file.message_type]
    while pending:
        scope, message = pending.pop()
        name = _qualify(scope, message)
        yield name, message
        pending += [(name, nested) for nested in message.nested_type]


def require_compiler() -> None:
    """Check that schemas can be compiled.

    Raises:
        SettingsError: the package with ``protoc`` is missing.
    """
    if importlib.util.find_spec("grpc_tools") is None:
        raise SettingsError(
            "Protobuf topics need the package grpcio-tools", hint="pip install grpcio-tools googleapis-common-protos"
        )


def compile_schema(schema: str, imports: Mapping[str, str]) -> CompiledSchema:
    """Compile a schema. ``imports`` are the schemas that it refers to, by file name.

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
    entries = {name for file in compiled.file for name, message in walk_messages(file) if _is_map_entry(message)}
    generated = {name for name, message in walk_messages(compiled.file[-1]) if message.options.map_entry}
    is_text = _as_descriptor(schema) is None
    return CompiledSchema(tuple(compiled.file), frozenset(entries), frozenset(generated if is_text else ()))


def _qualify(scope: str, message: Any) -> str:
    return f"{scope}.{message.name}".removeprefix(".")


def _is_map_entry(message: Any) -> bool:
    is_marked = bool(message.options.map_entry or getattr(message.options, MAP_ENTRY_MARK))
    single_fields = {field.name for field in message.field if field.label != field.LABEL_REPEATED}
    return is_marked and single_fields == {"key", "value"}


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
            path.write_text(rewrite_for_protoc(text), encoding="utf-8")
        except IsADirectoryError, NotADirectoryError, FileExistsError, ValueError:
            raise SchemaError(f"its reference {name!r} is not a file name") from None
    (folder / "given").write_bytes(given.SerializeToString())


def _as_descriptor(text: str) -> Any | None:
    """Return a schema that is a descriptor in Base64. Serializers register these, and some registries keep them so."""
    try:
        return descriptor_pb2.FileDescriptorProto.FromString(base64.b64decode(text, validate=True))
    except ValueError, DecodeError:
        return None


def _common_types() -> list[str]:
    """Return the option with which ``google/type/money.proto`` and its siblings are found, if they are installed."""
    package = importlib.util.find_spec("google.type")
    return [f"-Igoogle/type={folder}" for folder in (package and package.submodule_search_locations) or ()]
