"""The cache of compiled kernels: one folder per version of all their sources."""

import ast
import os
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

import fluvial
from fluvial.base.compiling import kernel_cache
from fluvial.base.compiling.kernel_cache import (
    RETAINED_FOLDERS,
    claim_folder,
    kernel_digest,
    kernel_sources,
    remove_unused_folders,
)

DECORATORS = {"kernel", "brief_kernel", "allocating", "internal", "inlined"}


def names_in(nodes: list[ast.stmt] | list[ast.expr]) -> set[str]:
    return {name.id for node in nodes for name in ast.walk(node) if isinstance(name, ast.Name)}


def modules_compiled_into(source: str) -> set[str]:
    """Return the modules of this package whose values the kernels of a file use, directly or through constants."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.AnnAssign):  # like that of a parameter, the type of a variable is not compiled
            node.annotation = ast.Constant(None)
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    used = names_in([line for f in functions if names_in(f.decorator_list) & DECORATORS for line in f.body])
    for node in reversed(tree.body):
        if isinstance(node, ast.Assign) and names_in(node.targets) & used:
            used |= names_in([node.value])
    modules = set()
    for node in tree.body:
        if isinstance(node, ast.ImportFrom) and node.module and node.module.split(".")[0] == "fluvial":
            is_package = find_spec(node.module).submodule_search_locations is not None
            for alias in node.names:
                if (alias.asname or alias.name) in used:
                    is_module = is_package and find_spec(f"{node.module}.{alias.name}")
                    modules.add(f"{node.module}.{alias.name}" if is_module else node.module)
    return modules


def test_digest_covers_kernels_in_the_package_and_in_its_linked_folders() -> None:
    names = {file.name for file in kernel_sources()}
    assert {"__init__.py", "kernels.py", "record_batches.py", "row_kernels.py"} <= names


def test_constant_from_another_module_is_noticed() -> None:
    source = "from fluvial.base.formats.columnar.records import A\nfrom fluvial.errors import B\n"
    source += "C = A + 1\n@kernel\ndef f(x: B): y: B = C; return y"
    assert modules_compiled_into(source) == {"fluvial.base.formats.columnar.records"}


def test_kernels_use_only_what_the_digest_covers() -> None:
    covered = {file.resolve() for file in kernel_sources()}
    used = {(file.name, module) for file in covered for module in modules_compiled_into(file.read_text())}
    assert ("kernels.py", "fluvial.base.compiling") in used
    assert {pair for pair in used if Path(find_spec(pair[1]).origin).resolve() not in covered} == set()


def test_kernels_are_compiled_only_by_the_decorators_of_the_package() -> None:
    tree = os.walk(Path(fluvial.__file__).parent, followlinks=True)
    files = [Path(folder, name) for folder, _, names in tree for name in names if name.endswith(".py")]
    assert [file.parent.name for file in files if "njit" in file.read_text()] == ["compiling"]


def test_changed_source_changes_the_digest(tmp_path: Path) -> None:
    a, b = tmp_path / "a.py", tmp_path / "b.py"
    a.write_text("x = 1\n")
    b.write_text("y = 1\n")
    before = kernel_digest([a, b])
    b.write_text("y = 2\n")
    assert kernel_digest([a, b]) != before


@pytest.mark.extended
def test_cache_is_opened_by_the_first_call_and_used_by_the_next_process(tmp_path: Path) -> None:
    (tmp_path / "double.py").write_text(
        "from fluvial.base.compiling import kernel\n@kernel\ndef double(x):\n    return 2 * x\n"
    )
    script = """
import sys
touched = []
sys.addaudithook(lambda event, arguments: event in ("open", "os.mkdir") and touched.append(str(arguments[0])))
from double import double
print([path for path in touched if path.endswith("fold.py") or "kernel-cache" in path])
print(double(21), len(double.stats.cache_hits), double.stats.cache_path)
"""
    environment = os.environ | {"FLUVIAL_CACHE_DIR": str(tmp_path / "kernel-cache"), "NUMBA_CACHE_DIR": ""}
    for expected_hits in ("0", "1"):
        output = subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path, env=environment, text=True)
        touched_by_import, result, hits, folder = output.split()
        assert (touched_by_import, result, hits) == ("[]", "42", expected_hits)
        assert Path(folder).parent == tmp_path / "kernel-cache" / "kernels" / kernel_digest(kernel_sources())


@pytest.mark.extended
def test_cache_of_the_installation_is_read_and_never_written(tmp_path: Path) -> None:
    (tmp_path / "double.py").write_text(
        "from fluvial.base.compiling import kernel\n@kernel\ndef double(x):\n    return 2 * x\n"
    )
    script = """
import sys
from double import double
sys.prefix = sys.argv[1]
print(*(double(eval(value)) for value in sys.argv[2:]), len(double.stats.cache_hits))
"""
    installed, own = tmp_path / "share" / "fluvial", tmp_path / "own"

    def run(cache: Path, *values: str) -> list[str]:
        variables = {"FLUVIAL_CACHE_DIR": str(cache), "NUMBA_CACHE_DIR": "", "NUMBA_CACHE_LOCATOR_CLASSES": ""}
        command = [sys.executable, "-c", script, str(tmp_path), *values]
        return subprocess.check_output(command, cwd=tmp_path, env=os.environ | variables, text=True).split()

    assert run(installed, "21") == ["42", "0"]
    times = {path: path.stat().st_mtime_ns for path in installed.rglob("*")}
    assert run(own, "21", "0.25") == ["42", "0.5", "1"]
    assert {path: path.stat().st_mtime_ns for path in installed.rglob("*")} == times
    assert len(list(own.rglob("*.nbc"))) == 1


def test_nothing_is_cached_if_a_source_changed_after_the_import(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "fold.py"
    source.write_text("edited = True\n")
    monkeypatch.setattr(kernel_cache, "kernel_sources", lambda: [source])
    assert kernel_cache.loaded_digest.__wrapped__() is None


def test_old_folders_are_deleted_unless_a_process_uses_them(tmp_path: Path) -> None:
    folders = [tmp_path / str(age) for age in range(RETAINED_FOLDERS + 3)]
    in_use = claim_folder(folders[-1])
    for age, folder in enumerate(folders):
        os.close(claim_folder(folder))
        os.utime(folder, (1000 - age, 1000 - age))
    remove_unused_folders(tmp_path)
    assert set(tmp_path.iterdir()) == {*folders[:RETAINED_FOLDERS], folders[-1]}
    os.close(in_use)
    remove_unused_folders(tmp_path)
    assert set(tmp_path.iterdir()) == set(folders[:RETAINED_FOLDERS])


@pytest.mark.extended
def test_installation_in_another_folder_compiles_nothing(tmp_path: Path) -> None:
    package = shutil.copytree(Path(fluvial.__file__).parent, tmp_path / "first" / "fluvial")
    (package / "double.py").write_text(
        "from fluvial.base.compiling import kernel\n@kernel\ndef double(x): return 2 * x\n"
    )
    script = "from fluvial.double import double; print(double(21), len(double.stats.cache_hits))"
    environment = os.environ | {"FLUVIAL_CACHE_DIR": str(tmp_path / "cache"), "NUMBA_CACHE_DIR": ""}

    def run(folder: Path) -> list[str]:
        return subprocess.check_output([sys.executable, "-c", script], cwd=folder, env=environment, text=True).split()

    assert run(package.parent) == ["42", "0"]
    assert run(package.parent.rename(tmp_path / "second")) == ["42", "1"]
