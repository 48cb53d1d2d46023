"""Converts the jobs of a GitHub Actions workflow to tasks, in dependency order."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from graphlib import CycleError, TopologicalSorter
from typing import Final

from pistage.core.definition.importers.conversion import (
    Conversion,
    Draft,
    KeyRule,
    NotConvertedError,
    as_mapping,
    as_text,
    as_texts,
    both,
    escaped,
    health_of,
    literal,
)
from pistage.core.definition.importers.github_actions import JobDraft, UploadedArtifact
from pistage.core.definition.importers.github_contexts import WorkflowContexts
from pistage.core.definition.importers.github_expressions import ExpressionScope, Term, planned_text
from pistage.core.definition.importers.github_images import LANGUAGES, image_of_runner, languages_in, preparation_for
from pistage.core.definition.importers.github_matrix import legs_in, row_of
from pistage.core.definition.importers.github_steps import add_steps, condition_in, minutes_in
from pistage.core.definition.importers.matrix_rows import MatrixRows
from pistage.core.definition.importers.writer import ORIGINAL
from pistage.core.values.nodes import MapNode, Node, shortened, text_values
from pistage.value import Mutable, field, replace

_HINTS: Final = {
    "uses": "reusable workflows are not converted: write its tasks here, or in a file for dep: ./FILE",
    "concurrency": "a task has no concurrency group: write 'concurrency' for the pipeline, or 'deploys'",
}
_OF_SERVICE: Final = {"--user": "user", "--shm-size": "shm_size"}


class WorkflowJobs(Mutable):
    """Converts the jobs of one GitHub Actions workflow. `contexts` and `defaults` come from its top level."""

    conversion: Conversion
    contexts: WorkflowContexts
    defaults: dict[str, str]
    _tasks: dict[str, Draft] = field(default_factory=dict)
    # The direct and indirect dependencies of each job.
    _earlier: dict[str, dict[str, None]] = field(default_factory=dict)
    _conditions: dict[str, tuple[str, str]] = field(default_factory=dict)
    _uploads: list[UploadedArtifact] = field(default_factory=list)

    def tasks_of(self, jobs: MapNode) -> dict[str, Draft]:
        """Convert `jobs` and return the tasks in the order of the file."""
        needs = {name: as_texts(as_mapping(job).get("needs")) for name, job in jobs.entries.items()}
        if strange := [one for names in needs.values() for one in names if one not in needs]:
            raise NotConvertedError(f"there is no job '{shortened(strange[0])}'")
        try:
            order = list(TopologicalSorter(needs).static_order())
        except CycleError:
            raise NotConvertedError("the jobs have a circular dependency") from None
        for name in order:
            self._earlier[name] = {one: None for need in needs[name] for one in (*self._earlier[need], need)}
            self.conversion.spend(sum(len(self._earlier[need]) + 1 for need in needs[name]))
            kept = (one for need in needs[name] for one in (*self._passed_on(need), need))
            task: Draft = {"needs": [one for one in dict.fromkeys(kept) if one in self._tasks]}
            node, self._tasks[name] = as_mapping(jobs.entries[name]), task
            with self.conversion.attempt(task, jobs.keys[name], name):
                if not self._convert(name, node, task, needs[name]):
                    del self._tasks[name]
            if "todo" in task:
                task[ORIGINAL] = text_values(node.without("steps") if task.get("steps") else node)
        return {name: self._tasks[name] for name in jobs.entries if name in self._tasks}

    def _passed_on(self, need: str) -> Iterable[str]:
        """Return the extra dependencies that a converted GitHub job must list because it needs the job `need`.

        Normally there are none: the success of `need` implies that the jobs before it passed. That does not hold if the
        import dropped `need`, or if `need` runs even after failures. The dependencies of `need` are then returned.
        """
        return self._earlier[need] if self._tasks.get(need, {"when": "always"}).get("when") == "always" else ()

    def _convert(self, name: str, node: MapNode, task: Draft, needs: list[str]) -> bool:
        """Convert one job into `task`. Return False if nothing remains of the job, so that it should be dropped."""
        if "uses" in node.entries:
            raise NotConvertedError(_HINTS["uses"])
        values = {**self.contexts.values, **self._outputs_of(needs)}
        contexts = replace(self.contexts, at=node, values=values, steps={}, ports={})
        scope = ExpressionScope(conversion=self.conversion, look_up=contexts.look_up, step=task)
        with self.conversion.attempt(task, node.keys.get("if", node), "if"):
            self._set_condition(name, node, scope, contexts, needs)
        strategy = as_mapping(node.get("strategy"), "matrix", "fail-fast", "max-parallel")
        contexts.legs = legs_in(strategy.get("matrix"), scope)
        runners = self._runners(name, node, replace(scope, jobs=range(len(contexts.legs))))
        if not runners:
            return False
        contexts.legs = [contexts.legs[job] for job in runners]
        scope = replace(scope, rows=MatrixRows([row_of(leg) for leg in contexts.legs]), jobs=range(len(runners)))
        job = JobDraft(
            name=name,
            conversion=self.conversion,
            contexts=contexts,
            scope=scope,
            task=task,
            uploads=self._uploads,
            earlier=self._earlier[name],
            defaults=dict(self.defaults),
        )
        task["steps"], task["matrix"] = [], scope.rows.written()
        self.conversion.apply(node, _rules_for(job, strategy), task, _HINTS)
        _set_image(job, list(runners.values()), node)
        task["checkout"] = task["checkout"] if job.has_checkout else False
        if not task["steps"] and not task.keys() & {"todo", "artifacts", "deploys"}:
            self.conversion.drop(node, f"the job '{shortened(name)}': none of its steps remains after conversion")
            return False
        task["steps"] = task["steps"] or [{"run": "ls"}]
        return True

    def _outputs_of(self, needs: list[str]) -> dict[str, Term]:
        found: dict[str, Term] = {}
        for need in (one for one in needs if one in self._tasks and not self._tasks[one].get("matrix")):
            task = f".needs.{need}" if need.isidentifier() else f".needs[{literal(need)}]"
            for name in self._tasks[need].get("outputs", ()):
                found[f"needs.{need}.outputs.{name}".lower()] = planned_text(f"{task}.outputs.{name}")
            self.conversion.spend(len(found))
        return found

    def _set_condition(
        self, name: str, node: MapNode, scope: ExpressionScope, contexts: WorkflowContexts, needs: list[str]
    ) -> None:
        """Convert a job's `if` to `when`, adding the conditions of the jobs that it depends on.

        GitHub skips a job if a dependency is skipped, unless its condition uses a status function. Pistage does not, so
        the conditions must be repeated.
        """
        source = as_text(node.get("if"))
        # Without a status function, the job runs only if all its dependencies succeed.
        if not re.search(r"(?i)(?:always|cancelled|failure)\(", source):
            results = {f"needs.{need}.result".lower(): planned_text("'success'") for need in needs}
            contexts.values = {**contexts.values, **results}
        state, term = condition_in(node.get("if"), scope)
        own = scope.planned(term).truth
        self._conditions[name] = (state, own)
        if state != "success" and own != "true":
            raise NotConvertedError(f"a task has either when: {state} or a condition: move the condition to its steps")
        inherited = (
            [self._conditions.get(one, ("", "true")) for one in self._earlier[name]] if state == "success" else []
        )
        if any(one == "failure" for one, _ in inherited):
            raise NotConvertedError("it needs a job that runs only after a failure: make it a step of that task")
        when = both([*(condition for _, condition in inherited), own])
        self.conversion.spend(len(when) // 10)
        scope.step["when"] = state if state != "success" else {"true": None, "false": False}.get(when, when)
        read = (one for one in self._earlier[name] if f".needs.{one}." in when or f".needs[{literal(one)}]" in when)
        scope.step["needs"] = list(dict.fromkeys([*scope.step["needs"], *read]))

    def _runners(self, name: str, node: MapNode, scope: ExpressionScope) -> dict[int, str]:
        """Choose the container image that best matches the `runs-on` runner of each GitHub matrix job.

        Jobs that do not run on Linux are omitted from the result.
        """
        at, images = node.keys.get("runs-on", node), dict.fromkeys(scope.jobs, "buildpack-deps:noble")
        with self.conversion.attempt(scope.step, at, "runs-on"):
            written = [scope.texts(one) for one in as_texts(node.get("runs-on"))]
            labels = {job: ", ".join(one[job] for one in written) for job in scope.jobs}
            for job, label in labels.items():
                with self.conversion.attempt(scope.step, at, "runs-on"):
                    images[job] = image_of_runner(label) or ""
            if others := dict.fromkeys(labels[job] for job in labels if not images[job]):
                self.conversion.drop(at, f"'{shortened(name)}' with runs-on {', '.join(others)}: agents run on Linux")
        return {job: image for job, image in images.items() if image}


def set_variables(node: Node, scope: ExpressionScope, contexts: WorkflowContexts) -> None:
    """Convert the `env` of a workflow or a job."""
    env = {name: as_text(value) for name, value in as_mapping(node).entries.items()}
    outer, contexts.env = dict(contexts.env), {**contexts.env, **{one[0].lower(): one for one in env.items()}}
    for name, text in env.items():
        with scope.conversion.attempt(scope.step, node, f"env.{name}"):
            if replace(scope, look_up=replace(contexts, env=outer).look_up).set_variable(name, text):
                raise NotConvertedError("only a script can build this value: export it there")


def defaults_in(node: Node) -> dict[str, str]:
    """Return the `shell` and `working-directory` settings in a `defaults` block."""
    run = as_mapping(as_mapping(node, "run").get("run"), "shell", "working-directory")
    return {name: as_text(value) for name, value in run.entries.items()}


def drop_permissions(node: Node, conversion: Conversion) -> None:
    """Drop `permissions`, since steps have no GitHub token. A request for an OIDC token becomes a `todo`."""
    if isinstance(node, MapNode) and as_text(node.get("id-token")) == "write":
        raise NotConvertedError("for an OIDC token write 'id_tokens', and let its audience trust Pistage")
    conversion.drop(node, "'permissions': steps have no token for GitHub")


def _rules_for(job: JobDraft, strategy: MapNode) -> Mapping[str, KeyRule]:
    task, scope = job.task, job.scope
    return {
        **dict.fromkeys(("needs", "if", "runs-on")),
        "name": partial(_describe, job),
        "permissions": partial(drop_permissions, conversion=job.conversion),
        "strategy": lambda _: _set_limits(job, strategy),
        "continue-on-error": partial(_allow_failures, job),
        "timeout-minutes": lambda node: task.update(timeout=minutes_in(node, scope)),
        "environment": partial(_set_environment, job),
        "env": lambda node: set_variables(node, scope, job.contexts),
        "defaults": lambda node: job.defaults.update(defaults_in(node)),
        "container": partial(_set_container, job),
        "services": partial(_add_services, job),
        "steps": partial(add_steps, job),
        "outputs": partial(_add_outputs, job),
    }


def _describe(job: JobDraft, node: Node) -> None:
    if "${{" in as_text(node):
        job.conversion.drop(node, "'name' with an expression: a task is named by its key and its matrix values")
    elif as_text(node).lower() != job.name.lower():
        job.task["description"] = as_text(node)


def _set_limits(job: JobDraft, strategy: MapNode) -> None:
    if job.task["matrix"]:
        most = job.scope.text(as_text(strategy.get("max-parallel")))
        job.task["fail_fast"] = job.scope.text(as_text(strategy.get("fail-fast"))) != "false" or None
        job.task["max_parallel"] = int(most) if re.fullmatch("[0-9]{1,3}", most) else most or None


def _allow_failures(job: JobDraft, node: Node) -> None:
    allowed = [number for number, text in job.scope.texts(as_text(node)).items() if text == "true"]
    if len(allowed) == len(job.scope.jobs):
        job.task["may_fail"] = True
    elif len({tuple(row.values()) for row in job.scope.rows.rows}) < len(job.scope.jobs):
        raise NotConvertedError("it differs between matrix jobs that have the same values")
    else:
        job.task["matrix"] = job.scope.rows.written(allowed)


def _set_environment(job: JobDraft, node: Node) -> None:
    name = as_mapping(node, "name", "url").get("name") if isinstance(node, MapNode) else node
    job.task["deploys"] = job.scope.template(as_text(name))
    job.conversion.note_environment(node, as_text(name), "GitHub")


def _set_container(job: JobDraft, node: Node) -> None:
    container = as_mapping(node, "image", "env") if isinstance(node, MapNode) else None
    job.images = dict(job.scope.texts(as_text(container.get("image") if container else node)))
    if not all(job.images.values()):
        raise NotConvertedError("some matrix jobs have no container: write a task for them")
    job.language, job.task["shell"] = "container", "sh"
    if container and (env := container.get("env")):
        own = {key: dict(job.task.get(key, {})) for key in ("env", "secrets")}  # the job's variables take precedence
        set_variables(env, job.scope, replace(job.contexts))
        for key, values in own.items():
            job.task.get(key, {}).update(values)


def _add_services(job: JobDraft, node: Node) -> None:
    for name, value in as_mapping(node).entries.items():
        said = as_mapping(value, "image", "env", "ports", "options")
        service: Draft = {"image": job.scope.template(as_text(said.get("image")))}
        set_variables(as_mapping(said.get("env")), replace(job.scope, step=service), replace(job.contexts))
        for todo in service.pop("todo", ()):
            job.task.setdefault("todo", []).append(todo)
        if ports := [job.scope.text(one).removesuffix("/tcp") for one in as_texts(said.get("ports"))]:
            service["ports"] = ports
        for port in ports:
            job.contexts.ports[f"job.services.{name.lower()}.ports.{port.rpartition(':')[2]}"] = port.partition(":")[0]
        service |= _options(job.scope.text(as_text(said.get("options"))), health_of(service["image"]), job, said)
        job.task.setdefault("services", {})[name] = service


def _options(text: str, health: str | None, job: JobDraft, at: Node) -> Draft:
    """Convert the `docker create` options of a GitHub service to the keys of a Pistage service."""
    words: list[str] = [text]
    with suppress(ValueError):
        words = [
            part for word in shlex.split(text[:5_000]) for part in (word.split("=", 1) if word[:2] == "--" else [word])
        ]
    made: Draft = {"health": health} if health else {}
    for option, value in zip(words[::2], [*words[1::2], ""], strict=False):
        if option == "--health-cmd":
            # Without a host, these clients would reach the temporary server that the image runs while it initializes
            # its data.
            command = re.sub(r"^(pg_isready|mysqladmin)\b(?!.*(?: -h| --host))", r"\1 -h 127.0.0.1", value)
            made["health"] = escaped(command)
        elif option.startswith("--health-"):
            job.conversion.drop(at, "health check timings: a service has 120 s to become healthy")
        elif option in _OF_SERVICE:
            made[_OF_SERVICE[option]] = value
        elif option:
            raise NotConvertedError(f"the option {shortened(option)} of a service is not converted")
    return made


def _add_outputs(job: JobDraft, node: Node) -> None:
    scope = replace(job.scope, step={"name": "Set outputs", "when": "always"})
    words = {_plain(name): scope.word(scope.term(as_text(value))) for name, value in as_mapping(node).entries.items()}
    lines = (f'printf \'%s\\n\' "{word}" >"$PISTAGE_OUTPUTS/{name}"\n' for name, word in words.items())
    job.task["steps"] += [scope.step | {"run": escaped("".join(lines))}] if words else []
    job.task["outputs"] = {name: {"default": ""} for name in words}


def _plain(name: str) -> str:
    return re.sub(r"\W", "_", name, flags=re.ASCII)


def _set_image(job: JobDraft, runners: list[str], node: MapNode) -> None:
    """Choose the task's image, and add a step that installs the programs that its scripts use.

    A GitHub runner has every language and many programs, whereas an image has only one language.
    """
    scripts, at = "\n".join(job.scripts), node.keys.get("runs-on", node)
    if job.language != "container":
        languages = list(dict.fromkeys([*filter(None, [job.language]), *languages_in(scripts)]))
        if len(languages) > 1:
            said = f"its steps use {' and '.join(languages)}: set an 'image' that has both, or install one"
            job.conversion.todo(job.task, at, f"'runs-on': {said}")
        for number, image in enumerate(runners):
            job.images.setdefault(number, LANGUAGES[languages[0]][0] if languages else image)
        if script := preparation_for(scripts, repr([job.contexts.legs, job.contexts.env, job.task["steps"]])):
            job.task["steps"].insert(0, {"name": "Install what the runner had", "run": script})
        said = "steps run as root in a Linux image, which has fewer programs than a runner"
        job.conversion.change(at, f"'runs-on': {said}")
    job.task["image"] = job.scope.rows.template(job.images)
