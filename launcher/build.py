"""Build the single executable: main.c with conda-forge's Python, the locked wheels and this checkout embedded.

Every download must match its hash in inputs.sha256. Results that do not depend on the checkout's sources are cached
in build/binary, so a second build takes a few seconds.
"""

import argparse
import hashlib
import json
import os
import platform
import re
import shutil
import stat
import struct
import subprocess
import sys
import tempfile
import tomllib
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import zstandard

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
LOCK = HERE / "inputs.sha256"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))

PYTHON = "3.15"
ZIG = "0.17.1"
SIZE_BYTES_MAX = 45_000_000
FRAME_BYTES = 32 << 20  # size of the launcher's buffer, which limits the size of a file
BLOCK_BYTES = 4096
STDLIB = f"lib/python{PYTHON}"
SITE = f"{STDLIB}/site-packages"
#: Replaces conda's build prefix, where OpenSSL searches for its configuration. Only root can create this path.
PREFIX = b"/nonexistent"
UNUSED = re.compile(
    rf"{STDLIB}/(test|idlelib|tkinter|turtle|curses|ensurepip|venv|pydoc_data|_pyrepl|config-|site-packages"
    r"|lib-dynload/(_tkinter|_curses|readline|_test|_ctypes_test|_?xx))|.*\.(pyc|orig)$"
)


class Architecture(NamedTuple):
    """A target architecture: its name in wheels and Zig, its name in conda, and the oldest supported glibc 2.N."""

    machine: str
    conda: str
    glibc_minor: int


ARCHITECTURES = {
    "amd64": Architecture("x86_64", "linux-64", 17),
    "arm64": Architecture("aarch64", "linux-aarch64", 18),  # obstore needs glibc 2.18
}
#: The newest SQLite build that is known not to link to ICU, for platforms on which Python is installed with one that
#: does. It is bundled instead. If it is older than Python's own, `check_sqlite` makes sure that it is sufficient.
HELD_BACK = {"linux-aarch64": "libsqlite ==3.53.4 hd26f1b6_102"}


def main() -> None:
    own = next((name for name, one in ARCHITECTURES.items() if one.machine == platform.machine()), None)
    if sys.platform != "linux" or own is None:
        sys.exit("binary: the build needs Linux on amd64 or arm64")
    parser = argparse.ArgumentParser("scripts/binary", description=__doc__)
    parser.add_argument("--arch", choices=ARCHITECTURES, default=own, help="a cross-build writes dist/pistage-ARCH")
    parser.add_argument("--lock", action="store_true", help="write inputs.sha256 and build nothing")
    parser.add_argument("--upgrade", action="store_true", help="with --lock: take conda-forge's newest packages")
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="pistage-binary.") as work:
        if asked.lock:
            write_lock(ARCHITECTURES[own], Path(work), is_upgrade=asked.upgrade)
        else:
            output = ROOT / "dist" / ("pistage" if asked.arch == own else f"pistage-{asked.arch}")
            build(ARCHITECTURES[own], ARCHITECTURES[asked.arch], Path(work), output)
            print(output)


def build(host: Architecture, target: Architecture, work: Path, output: Path) -> None:
    python, runtime = tools(host) / "conda/bin/python", runtime_of(host, target)
    copy_program(work / "tree")
    packed = (runtime / "tree.zst").read_bytes() + pack(work / "tree", python)
    (work / "tree.zst").write_bytes(packed)
    shutil.copy(runtime / "libzstd.so", work)
    defined = {
        "TREE": f'"pistage-{hashlib.sha256(packed).hexdigest()[:16]}"',
        "TREE_BYTES": int((runtime / "bytes").read_text()) + bytes_on_disk(work / "tree"),
        "FRAME_BYTES": FRAME_BYTES,
    }
    zig, cache = tools(host) / "ziglang/zig", str(tools(host) / "zig-cache")
    options = [
        "-target",
        f"{target.machine}-linux-gnu.2.{target.glibc_minor}",
        "-std=gnu23",
        "-Os",
        "-s",
        "-fPIE",
        "-pie",
    ]
    options += ["-Wall", "-Wextra", "-Werror", *(f"-D{name}={value}" for name, value in defined.items())]
    caches = {"ZIG_GLOBAL_CACHE_DIR": cache, "ZIG_LOCAL_CACHE_DIR": str(work / "zig-cache")}
    run(zig, "cc", *options, HERE / "main.c", "-ldl", "-o", "pistage", directory=work, **caches)
    if (size := (work / "pistage").stat().st_size) > SIZE_BYTES_MAX:
        sys.exit(f"binary: the executable has {size:,} bytes; the limit is {SIZE_BYTES_MAX:,}")
    output.parent.mkdir(exist_ok=True)
    output.unlink(missing_ok=True)
    shutil.move(work / "pistage", output)
    shutil.copy(runtime / "LICENSES.txt", f"{output}.LICENSES.txt")


def tools(host: Architecture) -> Path:
    """Return a directory with Zig and the pinned Python, which downloads wheels and compiles bytecode."""
    home = kept("tools", ZIG, *conda_specs(host))
    if not (home / "done").exists():
        verify(install_conda(host, home / "conda", conda_specs(host)))
        wheel = download_zig(home / "conda/bin/python", host, home)
        verify({wheel.name: sha256_of(wheel)})
        with zipfile.ZipFile(wheel) as archive:  # most of its files are for other systems
            others = re.compile(r"/lib/(libcxx|tsan|libc/.*(windows|mingw|darwin|macos|wasi|bsd|musl))")
            archive.extractall(
                home, [name for name in archive.namelist() if not others.search(name.rpartition("/")[0])]
            )
        wheel.unlink()
        (home / "ziglang/zig").chmod(0o755)
        (home / "done").touch()
    return home


def runtime_of(host: Architecture, target: Architecture) -> Path:
    """Return a directory with the packed Python and wheels, their unpacked size, their licenses and libzstd."""
    inputs = (LOCK, Path(__file__), ROOT / "requirements-dev.txt")
    home = kept(target.conda, *requirements(), *map(sha256_of, inputs))
    if not (home / "done").exists():
        python, conda, tree = tools(host) / "conda/bin/python", home / "conda", home / "tree"
        verify(install_conda(target, conda, conda_specs(target)))
        verify(install_held_back(target, home / "sqlite"))
        wheels = download_wheels(python, target, home / "wheels")
        verify({wheel.name: sha256_of(wheel) for wheel in wheels})
        packages = copy_python(conda_packages(conda) | held_back_packages(home / "sqlite"), tree)
        check_sqlite(tree, target)
        for wheel in wheels:
            with zipfile.ZipFile(wheel) as archive:
                archive.extractall(tree / SITE)
        for library in tree.glob(f"{SITE}/**/*.so"):
            library.write_bytes(stripped(library.read_bytes()))
        shutil.copy(tree / "lib/libzstd.so.1", home / "libzstd.so")  # for the launcher, which unpacks the tree
        check_glibc(files_of(tree), target)
        # GCC's runtime exception refers to the GPL, whose text ships only in packages that are not bundled.
        gpl = conda_packages(conda)[f"ld_impl_{target.conda}"] / "info/licenses/COPYING3"
        (tree / "LICENSES.txt").write_text(licenses(packages, tree, gpl), encoding="utf-8")
        shutil.copy(tree / "LICENSES.txt", home)
        (home / "tree.zst").write_bytes(pack(tree, python))
        (home / "bytes").write_text(str(bytes_on_disk(tree) + (home / "libzstd.so").stat().st_size))
        for used in (conda, tree, home / "wheels", *home.glob("sqlite")):
            shutil.rmtree(used)
        (home / "done").touch()
    return home


def kept(name: str, *inputs: str) -> Path:
    """Return a cache directory in build/binary, emptied unless a build from the same inputs completed in it."""
    home, key = ROOT / "build/binary" / name, "\n".join([str(ROOT), *inputs])
    if not (home / "done").exists() or (home / "key").read_text() != key:
        shutil.rmtree(home, ignore_errors=True)
        home.mkdir(parents=True)
        (home / "key").write_text(key)
    return home


def write_lock(host: Architecture, work: Path, *, is_upgrade: bool) -> None:
    hashes = {name: digest for name, digest in read_lock().items() if not name.endswith(".whl") and not is_upgrade}
    for target in ARCHITECTURES.values() if is_upgrade else (host,):
        newest = [f"python={PYTHON}", "pip", "libstdcxx", "zstd"]
        hashes = install_conda(target, work / target.conda, newest if is_upgrade else conda_specs(target)) | hashes
    python = work / host.conda / "bin/python"
    for target in ARCHITECTURES.values():
        into = work / target.machine
        wheels = [*download_wheels(python, target, into), download_zig(python, target, into)]
        hashes |= {wheel.name: sha256_of(wheel) for wheel in wheels}
        hashes = install_held_back(target, into / "sqlite") | hashes
    LOCK.write_text("".join(f"{digest}  {name}\n" for name, digest in sorted(hashes.items())))


def read_lock() -> dict[str, str]:
    return {name: digest for digest, name in map(str.split, LOCK.read_text().splitlines())}


def verify(hashes: dict[str, str]) -> None:
    pinned = read_lock()
    for name, digest in hashes.items():
        if name not in pinned:
            sys.exit(f"binary: {name} is not in launcher/{LOCK.name}: run scripts/lock")
        if pinned[name] != digest:
            sys.exit(f"binary: {name} has the hash {digest}, but launcher/{LOCK.name} says {pinned[name]}")


def conda_specs(target: Architecture) -> list[str]:
    files = (name.partition("/")[2] for name in read_lock() if name.startswith(f"{target.conda}/"))
    return ["{} =={} {}".format(*re.sub(r"\.(conda|tar\.bz2)$", "", file).rsplit("-", 2)) for file in files]


def install_conda(target: Architecture, prefix: Path, specs: list[str]) -> dict[str, str]:
    """Install conda packages and return their hashes, which the installer has verified against the downloads."""
    run(
        ROOT / "scripts/services/conda",
        prefix,
        *specs,
        CONDA_SUBDIR=target.conda,
        CONDA_OVERRIDE_GLIBC=f"2.{target.glibc_minor}",
    )
    return {f"{target.conda}/{record['fn']}": record["sha256"] for record in conda_records(prefix)}


def install_held_back(target: Architecture, prefix: Path) -> dict[str, str]:
    """Install the target's SQLite build from `HELD_BACK`, if it has one, and return the hash of that package."""
    if target.conda not in HELD_BACK:
        return {}
    hashes = install_conda(target, prefix, [HELD_BACK[target.conda]])
    return {f"held-back/{name}": digest for name, digest in hashes.items() if "/libsqlite-" in name}


def held_back_packages(prefix: Path) -> dict[str, Path]:
    return {name: package for name, package in conda_packages(prefix).items() if name == "libsqlite"}


def conda_records(prefix: Path) -> list[dict[str, str]]:
    return [json.loads(file.read_bytes()) for file in sorted(prefix.glob("conda-meta/*.json"))]


def conda_packages(prefix: Path) -> dict[str, Path]:
    """Return each package's directory in the installer's cache, which has its licenses and no local paths."""
    return {record["name"]: Path(record["extracted_package_dir"]) for record in conda_records(prefix)}


def requirements() -> list[str]:
    extras = PROJECT["project"]["optional-dependencies"]
    return [*PROJECT["project"]["dependencies"], *(one for name in extras if name != "dev" for one in extras[name])]


def download_wheels(python: Path, target: Architecture, into: Path) -> list[Path]:
    download(python, target, into, "--constraint", str(ROOT / "requirements-dev.txt"), *requirements())
    return sorted(into.glob("*.whl"))


def download_zig(python: Path, target: Architecture, into: Path) -> Path:
    download(python, target, into, f"ziglang=={ZIG}")
    return next(into.glob("ziglang-*.whl"))


def download(python: Path, target: Architecture, into: Path, *wanted: str) -> None:
    # pip prefers the first tag. Some wheels are tagged with a newer glibc than they need, so `check_glibc` decides.
    tags = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, 29))]
    platforms = [f"--platform={tag}_{target.machine}" for tag in tags]
    quietly = ("--quiet", "--disable-pip-version-check", "--no-input")
    run(python, "-I", "-m", "pip", "download", *quietly, "--only-binary=:all:", *platforms, "--dest", into, *wanted)


def copy_python(packages: dict[str, Path], tree: Path) -> set[Path]:
    """Copy the interpreter, the standard library and the libraries that they link to. Return the packages used."""
    sources = {
        entry["_path"]: (package, entry.get("prefix_placeholder", "").encode())
        for package in packages.values()
        for entry in json.loads((package / "info/paths.json").read_bytes())["paths"]
    }
    names = [name for name in sources if name.startswith(f"{STDLIB}/") and not UNUSED.match(name)]
    names += [f"bin/python{PYTHON}", "lib/libzstd.so.1", "lib/libstdc++.so.6"]  # google-re2 needs libstdc++
    for name in names:  # the loop appends linked libraries to `names`
        real = (sources[name][0] / name).resolve()
        content = real.read_bytes()
        placeholder = sources[str(real.relative_to(sources[name][0].resolve()))][1]
        if content.startswith(b"\x7fELF"):
            content = relocated(stripped(content), placeholder)
            linked = {f"lib/{found.decode()}" for found in re.findall(rb"\0(lib[\w+-]+\.so\.[\d.]+)(?=\0)", content)}
            names += sorted(linked & sources.keys() - set(names))
        elif placeholder:
            content = content.replace(placeholder, PREFIX)
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).write_bytes(content)
    (tree / f"bin/python{PYTHON}").rename(tree / "bin/python3").chmod(0o755)
    # With this file, Python ignores PYTHONPATH, PYTHONHOME and the user's packages, also when run as `sys.executable`.
    (tree / "bin/python3._pth").write_text(f"../{STDLIB}\n../{STDLIB}/lib-dynload\n../{SITE}\n")
    return {sources[name][0] for name in names}


def stripped(elf: bytes) -> bytes:
    """Remove the symbols and debug information after an ELF file's last segment.

    The `strip` program is not used because it supports only one architecture.
    """
    (table,), (entry_bytes, count) = struct.unpack_from("<Q", elf, 0x20), struct.unpack_from("<HH", elf, 0x36)
    segments = (struct.unpack_from("<8xQ16xQ", elf, table + number * entry_bytes) for number in range(count))
    end = max(offset + size for offset, size in segments)
    return elf[:0x28] + bytes(8) + elf[0x30:0x3C] + bytes(4) + elf[0x40:end]  # clears the section table fields


def relocated(elf: bytes, placeholder: bytes) -> bytes:
    """Replace the placeholder prefix in an ELF file's C strings as conda does, padding each to its original length."""
    if not placeholder:
        return elf
    strings = re.compile(re.escape(placeholder) + rb"[^\0]*")
    return strings.sub(lambda found: found[0].replace(placeholder, PREFIX).ljust(len(found[0]), b"\0"), elf)


def check_sqlite(tree: Path, target: Architecture) -> None:
    """Exit unless the bundled SQLite works without ICU and has every function that Python's module calls."""
    if any(tree.glob("lib/libicu*")):
        # ICU changes what lower() returns, so masters would compute different states. It also adds 12 MB.
        sys.exit(f"binary: SQLite for {target.conda} is linked to ICU; name a build without it in HELD_BACK")
    (module,) = tree.glob(f"{STDLIB}/lib-dynload/_sqlite3.*")
    (library,) = tree.glob("lib/libsqlite3.*")
    if missing := sqlite_symbols(module) - sqlite_symbols(library):
        sys.exit(f"binary: SQLite for {target.conda} lacks {min(missing).decode()}; name a newer build in HELD_BACK")


def sqlite_symbols(elf: Path) -> set[bytes]:
    return set(re.findall(rb"\0(sqlite3_\w+)(?=\0)", elf.read_bytes()))


def check_glibc(files: list[Path], target: Architecture) -> None:
    for file in files:
        content = file.read_bytes()
        minors = re.findall(rb"\0GLIBC_2\.(\d+)", content) if content.startswith(b"\x7fELF") else []
        if (newest := max(map(int, minors), default=0)) > target.glibc_minor:
            sys.exit(f"binary: {file.name} needs glibc 2.{newest}; the executable promises 2.{target.glibc_minor}")


def licenses(packages: set[Path], tree: Path, gpl: Path) -> str:
    """Return the licenses of all bundled packages. A package without a license file is listed by license name."""
    sections = {"GNU General Public License, for the runtime libraries of GCC": [gpl.read_text(encoding="utf-8")]}
    for package in packages:
        index = json.loads((package / "info/index.json").read_bytes())
        files = [*files_of(package / "info/licenses"), *files_of(package / "share/licenses")]
        sections[f"{index['name']} {index['version']}"] = [f"License: {index['license']}", *map(text_of, files)]
    for wheel in tree.glob(f"{SITE}/*.dist-info"):
        named = re.findall(r"^(?:License(?:-Expression)?:|Classifier: License).*", text_of(wheel / "METADATA"), re.M)
        files = [
            one for one in files_of(wheel) if re.search("licen[sc]e|copying|notice", str(one.relative_to(wheel)), re.I)
        ]
        sections[wheel.stem.replace("-", " ")] = [*named, *map(text_of, files)]
    return "".join(
        f"===== {title} =====\n\n" + "\n\n".join(texts) + "\n\n" for title, texts in sorted(sections.items())
    )


def copy_program(tree: Path) -> None:
    """Copy the contents of Pistage's wheel into the tree, and add the two files that the launcher expects."""
    wheel = PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]
    for source, name in ({package: package for package in wheel["packages"]} | wheel["force-include"]).items():
        if (ROOT / source).is_dir():
            shutil.copytree(ROOT / source, tree / SITE / name, ignore=shutil.ignore_patterns("__pycache__", ".*"))
        else:
            (tree / SITE / name).parent.mkdir(exist_ok=True)
            shutil.copy(ROOT / source, tree / SITE / name)
    (tree / "bin").mkdir()
    shutil.copy(HERE / "start.py", tree / "bin/pistage")
    (tree / "in-use").touch()


def pack(tree: Path, python: Path) -> bytes:
    """Compile the tree, and return it in the format that main.c describes."""
    # Use unchecked bytecode, because the modification times of unpacked files are meaningless. Use one process,
    # because parallel compilation is not reproducible.
    compiling = ("-q", "--invalidation-mode", "unchecked-hash", "-s", tree, "-p", "/")
    run(python, "-m", "compileall", *compiling, tree, PYTHONHASHSEED="0", PYTHONPYCACHEPREFIX="", PYTHONOPTIMIZE="")
    frames = [bytearray()]
    for record in records_of(tree):
        if len(record) > FRAME_BYTES:
            sys.exit(f"binary: a file of {len(record):,} bytes does not fit into a frame")
        if len(frames[-1]) + len(record) > FRAME_BYTES:
            frames.append(bytearray())
        frames[-1] += record
    how = zstandard.ZstdCompressionParameters.from_level(12, window_log=25, enable_ldm=True, write_checksum=True)
    return b"".join(map(zstandard.ZstdCompressor(compression_params=how).compress, frames))


def records_of(tree: Path) -> Iterator[bytes]:
    for path in sorted(tree.rglob("*")):
        content = path.read_bytes() if path.is_file() else b""
        mode = stat.S_IFMT(path.stat().st_mode) | (0o755 if path.stat().st_mode & stat.S_IXUSR else 0o644)
        yield f"{mode:o} {len(content)} {path.relative_to(tree)}\0".encode() + content


def bytes_on_disk(tree: Path) -> int:
    sizes = (path.stat().st_size if path.is_file() else 0 for path in tree.rglob("*"))
    return sum((size // BLOCK_BYTES + 1) * BLOCK_BYTES for size in sizes)


def files_of(directory: Path) -> list[Path]:
    return sorted(path for path in directory.rglob("*") if path.is_file())


def text_of(file: Path) -> str:
    return file.read_text(encoding="utf-8", errors="replace")


def sha256_of(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def run(*command: str | Path, directory: Path = ROOT, **variables: str) -> None:
    """Run a command with its output sent to stderr. Stdout is reserved for the path of the executable."""
    done = subprocess.run(command, cwd=directory, env=os.environ | variables, stdout=sys.stderr, check=False)
    if done.returncode:
        sys.exit(f"binary: {' '.join(map(str, command[:4]))} failed with status {done.returncode}")


if __name__ == "__main__":
    main()
