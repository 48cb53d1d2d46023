"""Converts the script of a GitHub Actions `run` step, with its `shell` and `working-directory`."""

from __future__ import annotations

import posixpath
import re

from pistage.core.plans.compat import is_set_by
from pistage.core.plans.plan import Compat
from pistage.core.plans.shells import is_shell
from pistage.core.values.nodes import MapNode, shortened
from pistage.importers.conversion import NotConvertedError, as_text, escaped, has_command
from pistage.importers.github.checkout import relative_to_workspace
from pistage.importers.github.contexts import converted_script
from pistage.importers.github.drafts import JobDraft
from pistage.importers.github.expressions import ExpressionScope


def convert_run_script(
    job: JobDraft, node: MapNode, scope: ExpressionScope, env: dict[str, str]
) -> tuple[str, list[str]]:
    """Return the converted script of the step `node`, and the lines that must precede it, such as a `cd`.

    `env` is the step's own `env`. Settings such as `shell` and `workdir` go into `scope.step`, the Pistage step that is
    being built. Raise NotConvertedError if the script cannot work in Pistage.
    """
    if not (source := as_text(node.get("run"))).strip():
        raise NotConvertedError("a step needs 'run' or 'uses'")
    shell = scope.text(as_text(node.get("shell")) or job.defaults.get("shell", ""))
    if shell == "python":
        source = f"python - <<'END_OF_PYTHON'\n{source.rstrip()}\nEND_OF_PYTHON\n"
    elif shell and not is_shell(shell.split()[0] if shell.strip() else ""):
        raise NotConvertedError(f"write the code for '{shortened(shell)}' as 'script', with 'language'")
    elif shell:
        # On GitHub, a command with `{0}`, the script's path, gets no default options. So `bash {0}` becomes `bash +e`.
        scope.step["shell"] = re.sub(r"^(\S+) \{0\}$", r"\1 +e", shell).removesuffix(" {0}")
    source = _with_playwright_libraries(_without_set_output(source))
    script = converted_script(source, scope)
    _refuse_unsupported(script, {*env, *job.contexts.env})
    _refuse_conflicting_writes(job, source, env)
    if name := as_text(node.get("id")):
        scope.step.setdefault("env", {})["GITHUB_ACTION"] = name  # lets later steps read this step's outputs
    return script, _enter_directory(job, node, scope)


def _without_set_output(source: str) -> str:
    """Rewrite `echo "::set-output name=a::b"` as `echo >>"$GITHUB_OUTPUT" "a=b"`."""
    if re.search("%(?:0A|0D|25)", source):  # only `::set-output` decodes these escapes
        return source
    return re.sub(r"""\becho (["']?)::set-output name=([\w-]+)::""", r'echo >>"$GITHUB_OUTPUT" \1\2=', source)


def _with_playwright_libraries(source: str) -> str:
    """Make `playwright install` also install the system libraries for browsers, which GitHub's runners come with."""
    return re.sub(r"\bplaywright install(?![\w-]|.*--with-deps)", r"\g<0> --with-deps", source)


def _refuse_conflicting_writes(job: JobDraft, source: str, env: dict[str, str]) -> None:
    """Raise NotConvertedError if a script writes a variable to $GITHUB_ENV that both its step and its job declare."""
    # In Pistage, a value written to $GITHUB_ENV overrides only the `env` of the step that wrote it, so the job's `env`
    # would still win.
    writes = re.findall(r"\b(\w{1,99})(?:=|<<)", source) if "GITHUB_ENV" in source else ()
    for name in writes:
        if name in env and name.lower() in job.contexts.env:
            raise NotConvertedError(f"the job, this step and $GITHUB_ENV all set {name}: rename the step's variable")


def _enter_directory(job: JobDraft, node: MapNode, scope: ExpressionScope) -> list[str]:
    """Convert `working-directory`. Set the step's `workdir` if possible, or else return a `cd` line for the script."""
    directory = as_text(node.get("working-directory")) or job.defaults.get("working-directory", "")
    term = scope.term(directory)
    path = scope.text(directory) if scope.is_constant(term) else None
    # The first component of the path, such as `web` for `/workspace/web/app`.
    top = posixpath.normpath(path or ".").removeprefix("/workspace/").partition("/")[0]
    # Pistage creates a `workdir` before the first step, which would break a `mkdir` in an earlier script.
    may_be_made_earlier = top != "." and (job.copies_checkout or any(top in one for one in job.scripts))
    if path is None or ".." in path or may_be_made_earlier:
        word = scope.word(term)
        assignment, word = relative_to_workspace(word) if job.copies_checkout else ("", word)
        return [f'{assignment}cd "{word}" || exit']
    scope.step["workdir"] = None if top == "." else escaped(path)
    return []


def _refuse_unsupported(script: str, variables: set[str]) -> None:
    """Raise NotConvertedError if a script needs something that only a runner has. `variables` are set by `env`."""
    if has_command(script, r"systemctl|snap|service \w+ start"):
        raise NotConvertedError("containers have no systemd: use 'services'")
    # A push with GITHUB_TOKEN starts no workflow, whereas one with any other token would start this pipeline again.
    if has_command(script, "git push"):
        raise NotConvertedError(
            "the checkout has no credentials: push with a secret, and keep that from starting a loop"
        )
    if found := re.search(r"::(?:set-output|set-env|add-path|save-state)\b", script):
        raise NotConvertedError(f"{found[0]} has no effect: use $GITHUB_OUTPUT, $GITHUB_ENV or $GITHUB_PATH")
    known = {name.upper() for name in variables} | set(re.findall(r"\b([A-Z_]+)=", script))
    for name in re.findall(r"\$\{?((?:GITHUB|RUNNER|ACTIONS)_\w+)", script):
        if name not in known and not is_set_by(Compat.GITHUB, name):
            raise NotConvertedError(f"${shortened(name)} is not set here: give it a value in 'env' or 'secrets'")
