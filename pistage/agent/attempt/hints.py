"""Hints for failed steps, derived by recognizing common mistakes in the end of their log.

`last_words` is that end of the log. Each `of_*` function returns a hint, or "" if it recognizes nothing.
"""

from __future__ import annotations

import posixpath
import re
import signal
from pathlib import PurePosixPath

from pistage.core.bounded_cache import compile_regex
from pistage.core.model import Result
from pistage.core.paths.filters import expression_of_list
from pistage.core.plans.env_vars import variable_of
from pistage.core.plans.pipes import pipes_of
from pistage.core.plans.plan import Context, Step, Task
from pistage.core.plans.tools import package_of, tools_line
from pistage.core.reuse.obstacles import PARAMETER_VARIABLE, RUN_VARIABLE
from pistage.core.values.nodes import shortened

#: Matches a "file not found" error. Each alternative has exactly one group, which captures the path:
#:     started   exec ./build failed: No such file or directory
#:     before    cat: a.txt: No such file or directory
#:     behind    [Errno 2] No such file or directory: 'a.txt'
#:     module    Cannot find module './index.js'
#:     program   sh: ./build: not found
_MISSING = re.compile(
    r"""exec\ (?P<started>\S+)\ failed:\ No\ such\ file\ or\ directory
    | ['"]?(?P<before>[^\s:'"]+)['"]?:\ (?:\[Errno\ 2\]\ )?No\ such\ file\ or\ directory(?!:)
    | No\ such\ file\ or\ directory:\ ['"]?(?P<behind>[^\s'"]+)
    | Cannot\ find\ module\ '(?P<module>[^']+)'
    | (?P<program>[^\s:]*/[^\s:]+):\ not\ found""",
    re.VERBOSE,
)
#: Matches a missing command at the very end of the log. Only lines that start with "make" may follow it.
#:     shell     sh: 1: npm: not found
#:     other     env: 'node': No such file or directory (make prints the same)
_MISSING_COMMAND = re.compile(
    r"""(?: (?:sh|\d):\ (?:eval:\ )?(?:exec:\ )?(?P<shell>[a-z][a-z0-9_+-]{0,40}):\ (?:command\ )?not\ found
    | (?:env|make(?:\[\d+\])?):\ ['‘]?(?P<other>[a-z][a-z0-9_+-]{0,40})['’]?:\ No\ such\ file\ or\ directory )
    (?:\nmake.*)*\s*\Z""",
    re.VERBOSE,
)
#: Commands that `tools` cannot install: built-in commands of bash, and programs that only an image can provide.
_NO_TOOLS = {"source", "pushd", "popd", "declare", "shopt", "sudo", "apk", "apt", "apt-get", "dnf", "yum"}
#: Maps a program to the tool that provides it, where their names differ.
_TOOL_OF = {"npm": "node", "npx": "node", "python3": "python", "pip": "python", "pip3": "python", "cargo": "rust"}
_TOOL_OF |= {"rustc": "rust", "javac": "java", "mvn": "maven", "gofmt": "go", "g++": "gxx", "cc": "gcc"}

#: Matches the disk-full messages of the C library, Node.js, Git and the runtimes.
NO_SPACE = re.compile(
    r"no space (?:left|for its log)|\bENOSPC\b(?!: System limit)|out of diskspace|git \S+ failed: unable to write",
    re.IGNORECASE,
)
_NEEDS_GIT = re.compile(r"not a git repository|\.git\b|VCS status|setuptools.scm", re.IGNORECASE)
_MISSES_SOMETHING = re.compile(
    r"not found|no such|no module|no rule|missing|not exist|ENOENT"
    r"|(?:not|n't|able to|failed to) (?:find|open|read|load|resolve)",
    re.IGNORECASE,
)
_WORKSPACE = "/workspace"
#: Directories that typically contain users' files on a host, and are rarely used by images.
_USER_DIRECTORIES = ("/data", "/home", "/media", "/mnt", "/opt", "/srv", "/Users", "/var/lib", "/var/www")


def of_full_disk(last_words: str) -> str:
    """Return a hint if the end of the log reports a full disk, otherwise ""."""
    return "there is no space left on a disk" if NO_SPACE.search(last_words) else ""


def of_broken_pipe(step: Step, exit_code: int) -> str:
    """Return a hint if a step with a pipe has the exit code of SIGPIPE, otherwise ""."""
    if exit_code != 128 + signal.SIGPIPE or not pipes_of(step.script or "").has_pipe:
        return ""
    return (
        "a command such as `head` or `grep -q` stopped reading a pipe early, which ends the command before it:"
        " let it read everything, as `sed -n 1,10p` and `grep PATTERN >/dev/null` do"
    )


def is_disk_full(result: Result) -> bool:
    """Return whether a failure quotes the error of a full disk, from a step's log, a runtime or the kernel."""
    return NO_SPACE.search(result.reason) is not None


def of_missing_file(task: Task, step: Step, last_words: str) -> str:
    """Return a hint for a "file not found" error, or "" if no likely cause is recognized.

    The file may exist only on the host, or an earlier step may have created it in another container.
    """
    if (path := _missing_file(step, last_words)) is None:
        return ""
    if hint := _of_shell(step, path):
        return hint
    if hint := _of_file_of_machine(task, step, path):
        return hint
    return _of_file_in_other_container(task, step, path)


def _of_file_in_other_container(task: Task, step: Step, path: PurePosixPath) -> str:
    """Return a hint if an earlier step mentions the missing file, but ran in a container that does not share it."""
    is_in_workspace = path.is_relative_to(_WORKSPACE)
    if is_in_workspace and task.shares_workspace:
        return ""
    if not path.is_relative_to(step.workdir) or path.name in {"", ".."}:
        return ""
    name_as_whole_word = compile_regex(rf"(?<![\w-]){re.escape(path.name)}(?![\w-])")
    own = task.context_of(step)  # a context is a container
    for earlier in task.steps():
        if earlier.id == step.id:
            break
        other = task.context_of(earlier)
        if other.id == own.id or _shares(own, other, path):
            continue
        if earlier.skip_reason is None and name_as_whole_word.search(earlier.script or ""):
            place = f"step {earlier.id} mentions {path.name}, but ran in another container"
            remedy = "write `workspace: shared`" if is_in_workspace else "share a volume"
            return f"{place}: each `image` starts a container with its own files; leave `image` out, or {remedy}"
    return ""


def of_missing_command(step: Step, last_words: str) -> str:
    """Return the `tools` line that may provide a command that was not found, or ""."""
    if (found := _MISSING_COMMAND.search(last_words)) is None:
        return ""
    program = found["shell"] or found["other"]
    name = _TOOL_OF.get(program, program)
    if program == "docker":
        return "for a Docker client and engine, write `docker: true`"
    is_already_listed = any(package_of(tool) == package_of(name) for tool, _version in step.tools)
    if program in _NO_TOOLS or is_already_listed:
        return ""
    suggested_tools = (*step.tools, (name, "*"))  # "*" is any version
    return f"if conda-forge has {program} and the image has glibc, write `{tools_line(suggested_tools)}`"


def of_reuse(task: Task, step: Step, last_words: str) -> str:
    """Return advice for a step that seems to have failed because `reuse` withheld a variable or a file.

    A task with `reuse` receives only the inputs that decide whether a later run can reuse the task's result.
    `last_words` is the end of the step's log, which is searched for signs of a missing input. Return "" if no advice
    applies.
    """
    if task.reuse is None:
        return ""
    if hint := _of_absent_variable(step, last_words):
        return hint
    if task.checkout is None:
        return ""
    if _NEEDS_GIT.search(last_words):
        return "a task with 'reuse' has no .git: use 'env' to pass in the values that it needs from Git"
    return _of_file_outside_reuse_paths(task, step, last_words)


def _of_file_outside_reuse_paths(task: Task, step: Step, last_words: str) -> str:
    """Return a hint if the step may need a file of the repository that `reuse.paths` does not list."""
    assert task.reuse is not None, "the task must have `reuse`"
    name = _missing_workspace_file(step, last_words)
    artifact_directories = [posixpath.normpath(one.directory) for one in task.files if one.directory]
    provided_paths = [*task.reuse.paths, *artifact_directories]
    if name and not expression_of_list(provided_paths).fullmatch(name):
        return f"if {shortened(name, 200)} is in the repository, add it to reuse.paths: the task has only those files"
    listed = shortened(", ".join(task.reuse.paths), 100)
    has_all_files = task.reuse.paths == ("**",)
    may_lack_file = not has_all_files and _MISSES_SOMETHING.search(last_words)
    return f"the task has only the files of reuse.paths ({listed})" if may_lack_file else ""


def _of_absent_variable(step: Step, last_words: str) -> str:
    """Return a hint if the log mentions a variable of the run or of a parameter that `reuse` withholds."""
    if (found := RUN_VARIABLE.search(last_words)) is not None:
        return f"a task with 'reuse' has no {found[0]}: pass a value in with 'env', or use it in a later task"
    absent = set(PARAMETER_VARIABLE.findall(last_words)) - {variable_of(one.name) for one in step.parameters}
    return f"{min(absent)} is not set: if the task has reuse.parameters, add the parameter there" if absent else ""


def _missing_workspace_file(step: Step, last_words: str) -> str:
    """Return the missing file's path relative to the workspace, or "" if no file in the workspace is missing."""
    missing = _missing_file(step, last_words)
    if missing is None:
        return ""
    path = PurePosixPath(posixpath.normpath(missing))
    return str(path.relative_to(_WORKSPACE)) if path.parent.is_relative_to(_WORKSPACE) else ""


def _missing_file(step: Step, last_words: str) -> PurePosixPath | None:
    """Return the path in the last "file not found" error at the end of a step's log (`last_words`).

    Return None if there is no such error, or if it is about a program that was not found on PATH.
    """
    found = list(_MISSING.finditer(last_words))
    if not found:
        return None
    last = found[-1]
    name = last[last.lastgroup or 0]  # the only group that matched; `or 0` is for the type checker
    argv = step.entrypoint or step.command
    is_program = last["started"] or (argv and argv[0] == name)
    if is_program and "/" not in name:  # it was searched on PATH, and not in the working directory
        return None
    return PurePosixPath(step.workdir, name)


def _of_shell(step: Step, path: PurePosixPath) -> str:
    """Return a hint if the missing file is the shell that should have run the step's script."""
    is_shell = str(path) == "/bin/sh" and step.script is not None
    return "its image has no shell for 'run': write 'command' and 'entrypoint' instead" if is_shell else ""


def _of_file_of_machine(task: Task, step: Step, path: PurePosixPath) -> str:
    """Return advice for a step that failed to find `path`, a file that is probably on the user's machine.

    The advice is to mount the file's directory, or to put files into the empty workspace. Return "" if neither
    suggestion applies.
    """
    if any(path.is_relative_to(mount.target) for mount in task.context_of(step).mounts):
        return ""
    if any(path.is_relative_to(place) for place in _USER_DIRECTORIES):
        return f"if {path.parent} is a directory of your machine, mount it with 'volumes' or --mount"
    is_first = next(task.steps()).id == step.id
    gets_files = task.files or task.checkout is not None or step.cache is not None
    if is_first and not gets_files and path.is_relative_to(_WORKSPACE):
        mount = "mount them (pistage run --mount .:/src) and write workdir: /src"
        return f"{_WORKSPACE} starts empty: clone your files into it, or {mount}"
    return ""


def _shares(one: Context, other: Context, path: PurePosixPath) -> bool:
    """Return whether two containers see the same file at `path`, because it is inside a volume or host directory that
    both mount at the same place.
    """
    shared = {(mount.kind, mount.source, mount.target) for mount in one.mounts}
    return any(
        (mount.kind, mount.source, mount.target) in shared and path.is_relative_to(mount.target)
        for mount in other.mounts
    )
