"""`Section`, the base class of each group of settings, such as ``kafka`` or ``worker``.

A section is an immutable pydantic model that rejects unknown names, and URLs in place of paths. A secret ``NAME`` can also be
given as a file, in the setting ``NAME_file``. Secrets that are read from files are added to `FOUND_SECRETS`, so that logs mask
them.
"""

from pathlib import Path
from typing import Annotated, Any, ClassVar, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, SecretStr, ValidationInfo, field_validator, model_validator

from fluvial.errors import SettingsError
from fluvial.paths import local_path
from fluvial.secret_texts import FOUND_SECRETS


def _join_list(value: object) -> object:
    if not isinstance(value, list | tuple):
        return value
    if not all(isinstance(item, str | Path) for item in value):
        raise ValueError("each item of the list must be a text in quotes")
    return ",".join(map(str, value))


#: A setting with several items. It also accepts them as a list, such as an array of TOML.
CommaSeparated = Annotated[str, BeforeValidator(_join_list)]


class Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, validate_default=True)
    # Its name in `Settings`, unless that follows from the name of the class.
    section_name: ClassVar[str] = ""

    @field_validator("*", mode="before")
    @classmethod
    def _local_paths(cls, value: Any, field: ValidationInfo) -> Any:
        """Reject URLs in all settings that are paths."""
        is_path = field.field_name is not None and cls.model_fields[field.field_name].annotation in (Path, Path | None)
        return str(local_path(value)) if is_path and isinstance(value, str) else value

    @model_validator(mode="after")
    def _one_source_per_secret(self) -> Self:
        for name in type(self).model_fields:
            if name.endswith("_file") and getattr(self, name) and getattr(self, name.removesuffix("_file"), None):
                raise ValueError(f"{name} and {name.removesuffix('_file')} are both set; remove one of them")
        return self

    def secret(self, name: str) -> str | None:
        """Return a secret from its setting or from the file in ``<name>_file``, which is read at every call.

        Raises:
            SettingsError: the file cannot be read, or is empty.
        """
        file: Path | None = getattr(self, f"{name}_file")
        if file is None:
            value: SecretStr | str | None = getattr(self, name)
            return value.get_secret_value() if isinstance(value, SecretStr) else value
        section = self.section_name or type(self).__name__.removesuffix("Settings").lower()
        setting = f"{section}.{name}_file"
        try:
            text = file.read_text(encoding="utf-8").rstrip("\r\n")
        except (OSError, UnicodeDecodeError) as e:
            reason = e.strerror if isinstance(e, OSError) else "it is not UTF-8 text"
            raise SettingsError(f"{setting} {file}: {reason}", hint="set it to a readable file") from None
        if not text:
            raise SettingsError(f"{setting} {file} is empty", hint="write the secret into it")
        FOUND_SECRETS.add(text)
        return text
