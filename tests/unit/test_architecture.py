"""Tests that the source code follows the project's architecture rules, such as allowed imports and function length.

A pure package uses no clock, randomness, socket or thread. Each rule has one test that lists every violation, because a
test per file would take longer than the check itself.
"""

import ast
import os
import re
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path
from typing import TypeGuard

from tests.support.cases import assert_none
from tests.support.macos.linux_names import LINUX_ONLY_NAMES
from tests.support.manual import TABLES
from tests.support.paths import ROOT, TESTS

PACKAGE = ROOT / "pistage"
FILES = sorted(PACKAGE.rglob("*.py"))
TEST_FILES = sorted(TESTS.rglob("*.py"))

#: The table in architecture.md. `predefined` holds shipped files; `__main__` is the entry point of the CLI.
MAY_IMPORT: dict[str, set[str]] = {
    "errors": set(),
    "value": set(),
    "remedies": set(),
    "platforms": set(),
    "file_status": set(),
    "validation": set(),
    "core": {"errors"},
    "raft": {"errors"},
    "importers": {"core", "errors"},
    "predefined": {"errors"},
    "wire": {"core", "raft", "errors"},
    "files": {"core", "errors"},
    "config": {"validation", "files", "core", "errors"},
    "background": set(),
    "git": {"client", "files", "wire", "core", "errors"},
    "api_types": {"validation", "core", "errors"},
    "client": {"api_types", "files", "wire", "core", "errors", "background"},
    "agent": {"validation", "client", "config", "files", "git", "wire", "core", "errors", "background"},
    "master": {
        "validation",
        "api_types",
        "client",
        "config",
        "git",
        "wire",
        "core",
        "errors",
        "background",
        "raft",
        "predefined",
        "importers",
        "files",
    },
    "cli": {
        "master",
        "agent",
        "api_types",
        "client",
        "config",
        "files",
        "git",
        "wire",
        "core",
        "errors",
        "background",
        "predefined",
        "importers",
    },
    "__main__": {"cli"},
    "__init__": {"former"},
}
MAY_IMPORT["former"] = set(MAY_IMPORT)  # it provides aliases for removed names
#: For each part of `master` and `cli`, the sibling folders and files that it may import.
_MASTER_STATE = {"web", "state"}
_MASTER_CONSENSUS = _MASTER_STATE | {"consensus"}
_MASTER_SECRETS = _MASTER_CONSENSUS | {"secrets"}
_MASTER_ALL = _MASTER_SECRETS | {"tls", "access", "logins", "planning", "logs", "files", "triggers", "agents", "api"}
_MASTER_ALL |= {"audit", "traces", "repositories", "reuse", "splitting"}
_CLI_SHARED = {
    "arguments",
    "screen",
    "process",
    "local",
    "cluster_actions",
    "connection",
    "editor_schema",
    "pipeline_files",
    "follow_options",
    "foreground",
    "cluster_status",
    "permissive_defaults",
    "references",
    "requested_runtime",
    "run_follower",
    "simulated_events",
    "tree_upload",
    "working_tree_runs",
    "remote_previews",
}
INSIDE: dict[str, dict[str, set[str]]] = {
    "master": {
        "web": set(),
        "state": {"web"},
        "consensus": _MASTER_STATE,
        "sso": {"web"},
        "secrets": _MASTER_CONSENSUS,
        "tls": {"state", "secrets"},
        "access": _MASTER_CONSENSUS,
        "logins": _MASTER_CONSENSUS | {"access"},
        "planning": _MASTER_CONSENSUS,
        "audit": _MASTER_CONSENSUS | {"access"},
        "logs": _MASTER_CONSENSUS,
        "files": _MASTER_CONSENSUS | {"logs"},
        "triggers": _MASTER_CONSENSUS | {"planning"},
        "traces": _MASTER_CONSENSUS,
        "repositories": _MASTER_SECRETS | {"planning"},
        "agents": _MASTER_CONSENSUS | {"audit", "files", "logs"},
        "reuse": _MASTER_SECRETS | {"agents", "audit", "files", "repositories"},
        "splitting": _MASTER_CONSENSUS | {"planning", "reuse"},
        "api": _MASTER_ALL | {"sso"},
        "recovery": _MASTER_CONSENSUS | {"logs"},
        "backup": {"state", "logs", "files"},
        "service": _MASTER_ALL | {"sso"},
    },
    "cli": {
        "arguments": set(),
        "process": set(),
        "screen": {"arguments"},
        "local": {"process"},
        **dict.fromkeys(_CLI_SHARED - {"arguments", "screen", "process", "local"}, _CLI_SHARED),
        "completion": _CLI_SHARED,
        "commands": _CLI_SHARED | {"completion"},
        "root": {"arguments", "screen"},
    },
}
#: The modules that may use what only Linux has. On macOS, they are not called or their callers expect `OSError`.
LINUX_ONLY_MODULES = (
    "pistage/platforms.py",
    "pistage/agent/capacity.py",
    "pistage/agent/files/overlay.py",
    "pistage/agent/runtimes/common/cgroups.py",
    "pistage/agent/runtimes/docker/engine/process_end.py",
    "pistage/agent/runtimes/common/mounts.py",
    "pistage/agent/runtimes/oci/",
    "pistage/agent/runtimes/process/",
)
PURE = {"core", "raft", "importers"}
#: Modules that a pure package must not import: they bring in time, randomness, the OS or concurrency.
IMPURE = {
    "asyncio",
    "concurrent",
    "ctypes",
    "multiprocessing",
    "os",
    "queue",
    "random",
    "secrets",
    "select",
    "selectors",
    "signal",
    "socket",
    "subprocess",
    "sys",
    "threading",
    "time",
    "uuid",
    "aiohttp",
    "aiodocker",
    "aiosqlite",
    "msgpack",
}
IMPURE_CALLS = {"now", "utcnow", "today", "open", "urandom", "read_text", "write_text", "read_bytes", "write_bytes"}
NOT_IN_UNIT_TESTS = {
    *("concurrent", "http", "multiprocessing", "socket", "ssl", "subprocess", "threading"),
    *("aiodocker", "aiohttp", "playwright"),
}
FUNCTION_LINES_MAX = 60
#: Public in spite of their underscore: those of named tuples, and `os._exit`.
DOCUMENTED = {"_asdict", "_exit", "_fields", "_make", "_replace"}


def room_of(file: Path) -> str:
    first = file.relative_to(PACKAGE).parts[0]
    return first.removesuffix(".py")


def name_of(file: Path) -> str:
    return str(file.relative_to(ROOT))


@cache
def text_of(file: Path) -> str:
    return file.read_text(encoding="utf-8")


@cache
def nodes_of(file: Path) -> list[ast.AST]:
    """Return all syntax nodes of the file, starting with the module node."""
    return list(ast.walk(ast.parse(text_of(file))))


@cache
def imported(file: Path) -> list[tuple[str, int]]:
    """Return the dotted name and line of every import in the file, including imports inside functions."""
    return list(_imported(file))


def _imported(file: Path) -> Iterator[tuple[str, int]]:
    package = file.relative_to(ROOT).parts[:-1]
    for node in nodes_of(file):
        match node:
            case ast.Import(names=names):
                for alias in names:
                    yield alias.name, node.lineno
            case ast.ImportFrom(module=module, names=names, level=level):
                base = package[: len(package) - level + 1] if level else []
                for alias in names:
                    yield ".".join([*base, *([module] if module else []), alias.name]), node.lineno


def rooms_imported(file: Path) -> Iterator[tuple[str, int]]:
    for name, line in imported(file):
        root, _, rest = name.partition(".")
        if root == "pistage" and rest and not rest.startswith("__version__"):
            yield rest.partition(".")[0], line


def test_every_package_is_in_the_import_table() -> None:
    assert {room_of(file) for file in FILES} <= set(MAY_IMPORT)


def test_packages_import_only_what_the_table_allows() -> None:
    assert_none(
        f"{name_of(file)}:{line} imports {other}"
        for file in FILES
        for other, line in rooms_imported(file)
        if other not in MAY_IMPORT[room_of(file)] | {room_of(file), "value", "platforms", "file_status", "remedies"}
    )


def test_subpackages_import_only_lower_layers() -> None:
    stray = []
    for file in FILES:
        room = room_of(file)
        if room not in INSIDE:
            continue
        part = file.relative_to(PACKAGE / room).parts[0].removesuffix(".py")
        if part == "__init__":
            continue
        allowed = INSIDE[room][part] | {part}
        others = ((name.split(".")[2], line) for name, line in imported(file) if name.startswith(f"pistage.{room}."))
        stray += [f"{name_of(file)}:{line} imports {other}" for other, line in others if other not in allowed]
    assert_none(stray)


def test_import_table_matches_the_documentation() -> None:
    documented = {room: allowed for room, _, allowed in TABLES["package"]}
    for room, allowed in MAY_IMPORT.items():
        if room.startswith("__"):  # `__init__` and `__main__`
            continue
        said = documented[room]
        if said == "all":
            assert allowed >= set(MAY_IMPORT) - {room}
        elif said == "all but raft and former":
            assert allowed >= set(MAY_IMPORT) - {
                "raft",
                "former",
                "value",
                "remedies",
                "platforms",
                "file_status",
                "validation",
                "cli",
                "__main__",
                "__init__",
            }
        else:
            assert set(said.split(", ")) - {"nothing"} == allowed, room


def test_master_folders_are_documented_in_import_order() -> None:
    folders = [folder.removeprefix("pistage/master/") for folder, _ in TABLES["folder"]]
    assert set(folders) == {path.parent.name for path in (ROOT / "pistage/master").glob("*/__init__.py")}
    for place, folder in enumerate(folders):
        assert INSIDE["master"][folder] <= set(folders[: place + 1]), folder


def test_nothing_imports_a_test_module_or_a_conftest() -> None:
    """Shared test code belongs in a support module."""
    assert_none(
        f"{name_of(file)}:{line} imports {name}"
        for file in TEST_FILES
        if re.search(r"(?<!def )\btest_|conftest", text_of(file))  # parsing every file would take seconds
        for name, line in imported(file)
        if re.match(r"tests\b.*\.(test_|conftest)", name)
    )


def test_definition_folders_import_only_earlier_folders() -> None:
    root, prefix = PACKAGE / "core/definition", "pistage.core.definition."
    folders = [Path(folder).name for folder, _ in TABLES["definition folder"]]
    assert {file.relative_to(root).parts[0] for file in root.rglob("*.py")} == {"__init__.py", *folders}
    assert_none(
        f"{name_of(file)}:{line} imports {name}"
        for at, folder in enumerate(folders, 1)
        for file in (root / folder).rglob("*.py")
        for name, line in imported(file)
        if name.startswith(prefix) and name.split(".")[3] not in folders[:at]
    )


def test_modules_and_folders_have_no_import_cycles() -> None:
    """Lazy imports, and those in functions or under TYPE_CHECKING, count. CycleError lists the cycle."""
    files = {name_of(file).removesuffix(".py").removesuffix("/__init__").replace("/", "."): file for file in FILES}
    modules, neighbours = TopologicalSorter[str](), TopologicalSorter[Path]()
    for module, file in files.items():
        for other in {name if name in files else name.rpartition(".")[0] for name, _ in imported(file)} & set(files):
            modules.add(module, other)
            if other != "pistage":  # it holds the version and installs `former`
                neighbours.add(*entries_of_common_folder(file, files[other]))
    modules.prepare()
    neighbours.prepare()


def entries_of_common_folder(one: Path, other: Path) -> tuple[Path, Path]:
    depth = len(Path(os.path.commonpath([one, other])).parts) + 1
    return Path(*one.parts[:depth]), Path(*other.parts[:depth])


def test_public_class_names_are_unique() -> None:
    """Classes in `client` and `api_types` are exempt: they are named after the objects that they expose."""
    where: dict[str, list[str]] = {}
    for file in FILES:
        for node in nodes_of(file):
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                where.setdefault(node.name, []).append(name_of(file))
    shown = re.compile("/(client|api_types)/")
    shared = {name: files for name, files in where.items() if len(files) > 1}
    assert {name: files for name, files in shared.items() if len([f for f in files if not shown.search(f)]) > 1} == {}


def test_no_module_imports_private_names_of_another() -> None:
    assert_none(
        f"{name_of(file)}:{line} imports {name}"
        for file in FILES
        for name, line in imported(file)
        if name.startswith("pistage.") and re.search(r"\._[a-z]", name)
    )


def test_pure_packages_use_no_clock_randomness_socket_or_thread() -> None:
    assert_none(one for file in FILES if room_of(file) in PURE for one in impurities_of(file))


def impurities_of(file: Path) -> Iterator[str]:
    typing_only = {
        inner
        for node in nodes_of(file)
        if isinstance(node, ast.If) and isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING"
        for inner in range(node.lineno, (node.end_lineno or node.lineno) + 1)
    }
    for name, line in imported(file):
        if name.partition(".")[0] in IMPURE and line not in typing_only:
            yield f"{name_of(file)}:{line} imports {name}"
    for node in nodes_of(file):
        if isinstance(node, ast.AsyncFunctionDef | ast.Await | ast.AsyncFor | ast.AsyncWith):
            yield f"{name_of(file)}:{node.lineno} is asynchronous"
        if isinstance(node, ast.Call):
            name = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
            if name in IMPURE_CALLS and not _reads_own_resource(file, node):
                yield f"{name_of(file)}:{node.lineno} calls {name}()"


def _reads_own_resource(file: Path, call: ast.Call) -> bool:
    """Check whether the call reads a packaged resource (schema.sql), which is a constant and not input."""
    return "machine" in name_of(file) and "files(" in ast.unparse(call)


def test_linux_only_names_and_paths_are_confined() -> None:
    assert_none(
        f"{name_of(file)}:{node.lineno} uses {used}: go through pistage.platforms"
        for file in FILES
        if not name_of(file).startswith(LINUX_ONLY_MODULES) or file.name == "tree_removal.py"
        for node in nodes_of(file)
        if isinstance(node, ast.Attribute | ast.alias | ast.Constant) and (used := _linux_only(node, file))
    )


def _linux_only(node: ast.Attribute | ast.alias | ast.Constant, file: Path) -> str:
    if isinstance(node, ast.Constant):
        return node.value if isinstance(node.value, str) and node.value.startswith(("/proc/", "/sys/")) else ""
    name = node.attr if isinstance(node, ast.Attribute) else node.name
    is_weak_sync = name == "fsync" and room_of(file) in {"master", "agent"}  # not durable on macOS
    return name if is_weak_sync or any(name in names for names in LINUX_ONLY_NAMES.values()) else ""


def test_pure_packages_do_not_depend_on_the_platform() -> None:
    pure = (file for file in FILES if room_of(file) in PURE)
    assert_none(
        name_of(file)
        for file in pure
        if any(other in ("platforms", "file_status") for other, _ in rooms_imported(file))
    )


def test_sqlite_and_msgpack_imports_are_confined() -> None:
    importing = {file: {name.partition(".")[0] for name, _ in imported(file)} for file in FILES}
    pure = [name_of(file) for file in FILES if "sqlite3" in importing[file] and room_of(file) in PURE]
    packing = {name_of(file) for file in FILES if "msgpack" in importing[file]}
    assert_none(
        [f"{name} imports sqlite3" for name in pure if not name.startswith("pistage/core/machine")]
        + [f"{name} imports msgpack" for name in packing - {"pistage/wire/packing.py"}]
    )


def test_sql_appears_only_in_packages_that_own_a_database() -> None:
    """`core/machine` writes state.db, `master/state` reads it, and `raft_log.py` has a database of its own."""
    owners = ("pistage/core/machine/", "pistage/master/state/", "pistage/former/")
    statement = re.compile(r"(?<!\w|/)(SELECT|INSERT|UPDATE|DELETE FROM|WHERE|JOIN|ORDER BY|PRAGMA|BEGIN IMMEDIATE)\s")
    assert_none(
        f"{name_of(file)}:{node.lineno}"
        for file in FILES
        if not name_of(file).startswith(owners) and file.name != "raft_log.py"
        for node in nodes_of(file)
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and statement.search(node.value)
    )


def test_master_data_paths_come_from_the_layout_module() -> None:
    """The repair commands refuse a directory that holds anything else."""
    users = ("pistage/master/", "pistage/cli/")
    assert_none(
        f"{name_of(file)}:{node.lineno} needs a MasterPath"
        for file in FILES
        if name_of(file).startswith(users) and name_of(file) != "pistage/master/state/layout.py"
        for node in nodes_of(file)
        if isinstance(node, ast.BinOp | ast.Attribute)
        and re.match(r"[\w.]*(data|master)_dir( / |\.(joinpath|glob)$)", ast.unparse(node))
    )


def test_every_api_view_function_returns_a_declared_type() -> None:
    """This lets mypy check the response against the type that the OpenAPI document and the client promise."""
    assert_none(
        f"{name_of(file)}:{node.lineno} {node.name}"
        for file in FILES
        if file.is_relative_to(PACKAGE / "master/api/views")
        for node in nodes_of(file)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and re.search(r"\[str, (Any|object)]", ast.unparse(node.returns or ast.Pass()))
    )


def test_every_module_has_a_docstring() -> None:
    assert_none(name_of(file) for file in FILES if not ast.get_docstring(nodes_of(file)[0]))


def test_no_function_exceeds_the_line_limit() -> None:
    assert_none(
        f"{name_of(file)}:{node.lineno} {node.name} is {length} lines"
        for file in FILES
        for node in nodes_of(file)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and (length := (node.end_lineno or node.lineno) - node.lineno + 1) > FUNCTION_LINES_MAX
    )


def test_no_exception_is_tested_for_an_empty_message_with_or() -> None:
    """An exception is always true, so `error or "timed out"` prints nothing for a timeout. Use `str(error)`."""
    assert_none(
        f"{name_of(file)}:{node.lineno}"
        for file in FILES
        for handler in nodes_of(file)
        if isinstance(handler, ast.ExceptHandler) and handler.name
        for node in ast.walk(handler)
        if isinstance(node, ast.BoolOp) and isinstance(node.op, ast.Or) and ast.unparse(node.values[0]) == handler.name
    )


def test_an_unreadable_file_is_never_taken_for_a_missing_one() -> None:
    """The methods of `Path` return False for every error. Those of `os.DirEntry` and of resources are not affected."""
    assert_none(
        f"{name_of(file)}:{node.lineno} uses .{node.func.attr}(): go through pistage.file_status"
        for file in FILES
        for node in nodes_of(file)
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and not (node.args or node.keywords)
        if node.func.attr in ("exists", "is_file", "is_dir", "is_symlink")
        if ast.unparse(node.func.value) not in ("entry", "shipped")
    )


def test_no_attribute_of_another_library_is_assigned() -> None:
    stray = []
    for file in FILES:
        foreign = set(foreign_names(file))
        for node in nodes_of(file):
            match node:
                case (
                    ast.Attribute(value=owner, ctx=ast.Store() | ast.Del())
                    | ast.Call(func=ast.Name(id="setattr" | "delattr"), args=[owner, *_])
                ) if ast.unparse(owner).partition(".")[0] in foreign:
                    stray.append(f"{name_of(file)}:{node.lineno} changes {ast.unparse(owner)}")
    assert_none(stray)


def foreign_names(file: Path) -> Iterator[str]:
    """Yield the names that the file imports from the standard library and third-party libraries."""
    for node in nodes_of(file):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                if not (getattr(node, "module", None) or alias.name).startswith("pistage"):
                    yield alias.asname or alias.name.partition(".")[0]


def test_private_library_names_are_used_only_in_the_adapter() -> None:
    """A private name counts as a library's if no Pistage class in the same package defines it."""
    defined: dict[str, set[str]] = {}
    for file in FILES:
        defined.setdefault(room_of(file), set(DOCUMENTED)).update(members_of(file))
    assert_none(
        f"{name_of(file)}:{line} uses {name}"
        for file in FILES
        if file.name != "aiodocker_adapter.py"
        for name, line in attributes_of(file)
        if re.match(r"_[a-zA-Z]", name) and name not in defined[room_of(file)]
    )


def members_of(file: Path) -> Iterator[str]:
    """Yield the member names that the classes in the file define."""
    for node in nodes_of(file):
        match node:
            case ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name, ctx=ast.Store()):
                yield name
            case ast.ClassDef(body=body):
                for member in body:
                    match member:
                        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                            yield name
                        case ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]):
                            yield name


def attributes_of(file: Path) -> Iterator[tuple[str, int]]:
    """Yield every name that the file imports or accesses as an attribute, with its line."""
    yield from ((part, line) for name, line in imported(file) for part in name.split("."))
    for node in nodes_of(file):
        match node:
            case (
                ast.Attribute(attr=name)
                | ast.Call(func=ast.Name(id="getattr" | "hasattr" | "setattr"), args=[_, ast.Constant(str(name)), *_])
            ):
                yield name, node.lineno


def test_unit_tests_use_no_server_thread_process_file_or_sleep() -> None:
    """The rule also covers the modules that they import from tests/support."""
    reached = [file for file in TEST_FILES if file.is_relative_to(TESTS / "unit") and file.name.startswith("test_")]
    for file in reached:
        modules = {module for name, _ in imported(file) for module in (name, name.rpartition(".")[0])}
        files = {ROOT / f"{module.replace('.', '/')}.py" for module in modules if module.startswith("tests.")}
        reached += [one for one in files if one.is_file() and one not in reached]
    assert_none(one for file in reached for one in needs_of(file))


def needs_of(file: Path) -> Iterator[str]:
    for name, line in imported(file):
        if name.partition(".")[0] in NOT_IN_UNIT_TESTS:
            yield f"{name_of(file)}:{line} imports {name}"
    for node in nodes_of(file):
        match node:
            case (
                ast.arg(arg="tmp_path" | "tmp_path_factory")
                | ast.Attribute(value=ast.Name("time" | "asyncio"), attr="sleep" | "create_subprocess_exec")
            ):
                yield f"{name_of(file)}:{node.lineno} uses {ast.unparse(node)}"


def test_only_system_tests_need_an_engine_a_browser_or_kubernetes() -> None:
    assert_none(
        name_of(file)
        for file in TEST_FILES
        if file.relative_to(TESTS).parts[0] in {"unit", "integration"}
        and re.search(r"mark\.(engine|browser|kubernetes)", text_of(file))
    )


#: The modules that may cache a function with arguments by `functools`, and why its keys and values are small.
CACHED_BY_COUNT = {
    "agent/runtimes/oci/seccomp.py": "CPU architectures",
    "agent/runtimes/supervisor/__init__.py": "CPU architectures",
    "core/cron/zones.py": "existing time zones",
    "core/field_versions.py": "classes",
    "core/sparse.py": "classes",
    "core/wording.py": "the initials of built-in messages",
    "git/smart_http.py": "CA certificates that an administrator registered",
    "master/api/logs/formats.py": "timestamps",
    "master/audit/descriptions.py": "classes",
    "master/logs/archive.py": "URLs from the configuration",
    "master/logs/index_blocks.py": "ids",
    "master/logs/run_index.py": "ids",
    "validation.py": "classes",
    "value.py": "classes",
    "wire/peers.py": "message types",
}


def test_caches_of_arbitrary_text_are_bounded_in_bytes() -> None:
    """Use `memoized` of `pistage/core/bounded_cache.py`. A cache that lasts for only one call is allowed."""
    found = {file.relative_to(PACKAGE).as_posix() for file in FILES if caches_by_count(nodes_of(file)[0])}
    assert found == set(CACHED_BY_COUNT)


def caches_by_count(node: ast.AST) -> bool:
    """Return whether `node` creates a long-lived `functools` cache for a function with arguments."""
    match node:
        case ast.FunctionDef(args=arguments) | ast.AsyncFunctionDef(args=arguments):
            has_arguments = bool(ast.unparse(arguments))
            stored = [one.value for one in ast.walk(node) if is_attribute_assignment(one)]
            return any(map(caches_by_count, [*(node.decorator_list if has_arguments else ()), *stored]))
        case ast.Name("cache" | "lru_cache", ast.Load()) | ast.Attribute(ast.Name("functools"), "cache" | "lru_cache"):
            return True
    return any(map(caches_by_count, ast.iter_child_nodes(node)))


def is_attribute_assignment(node: ast.AST) -> TypeGuard[ast.Assign]:
    """Return whether `node` has the form `something.name = call(...)`."""
    return (
        isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Attribute) and isinstance(node.value, ast.Call)
    )


def test_regular_expressions_from_users_text_stay_out_of_library_caches() -> None:
    """`re2` needs `re2.purge()`. For `re`, a function that builds an expression compiles it with `compile_regex`."""
    assert_none(
        name_of(file) for file in FILES if "re2.compile(" in text_of(file) and "re2.purge()" not in text_of(file)
    )
    assert_none(
        f"{name_of(file)}:{call.lineno}"
        for file in FILES
        if room_of(file) in {"core", "master", "agent"} and "importers" not in file.parts  # those run in the CLI
        for function in nodes_of(file)
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        for call in ast.walk(function)
        if isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute) and call.args
        if isinstance(call.func.value, ast.Name) and call.func.value.id == "re" and call.func.attr != "escape"
        if isinstance(call.args[0], ast.JoinedStr) and interpolates_a_variable(call.args[0])
    )


def interpolates_a_variable(text: ast.JoinedStr) -> bool:
    return any(isinstance(node, ast.Name) and not node.id.isupper() for node in ast.walk(text))
