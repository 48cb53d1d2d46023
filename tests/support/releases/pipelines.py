"""Generates pipelines with a condition at every level and templates in their keys.

Each step that runs appends what it sees to a file, which becomes an output and an artifact of its task. The templates
of a skipped step read values that are missing or invalid.
"""

from random import Random
from typing import Any, NamedTuple

SLOT = "SLOT"


class Setting(NamedTuple):
    """The YAML value of a key, with `SLOT` in the place of a template, and valid results of that template."""

    shape: Any
    values: tuple[Any, ...]

    def filled(self, template: str) -> Any:
        def fill(node: Any) -> Any:
            if isinstance(node, dict):
                return {key: fill(item) for key, item in node.items()}
            return [fill(item) for item in node] if isinstance(node, list) else node.replace(SLOT, template)

        return fill(self.shape)


_SHARED = {
    "agent": Setting(["SLOT"], ("os=linux",)),
    "env": Setting({"WORD": "SLOT"}, ("plain", "two words", "", 3.5, True)),
    "networks": Setting(["SLOT"], ("front", "back")),
    "resources": Setting({"memory": "SLOT"}, ("64Mi", "128Mi")),
    "retry": Setting("SLOT", (0,)),
    "shm_size": Setting("SLOT", ("8Mi", "16Mi")),
    "timeout": Setting("SLOT", ("10m", 900)),
    "user": Setting("SLOT", ("0", "0:5")),
    "volumes": Setting(["SLOT:/data"], ("one", "two")),
    "workdir": Setting("SLOT", ("/workspace/a", "/tmp")),
}
STEP_SETTINGS = _SHARED | {
    "cache": Setting({"paths": ["/workspace/seen.cache"], "key": "SLOT"}, ("a", "b")),
    "on": Setting({"retry": "SLOT"}, (0, 1)),
    "settings": Setting({"word": "SLOT"}, ("plugin", 7)),
    "with": Setting({"own": "SLOT"}, ("given", [1, 2], False)),
}
TASK_SETTINGS = _SHARED | {
    "cleanup_timeout": Setting("SLOT", ("10m",)),
    "on_partition": Setting("SLOT", ("continue",)),
    "queue_timeout": Setting("SLOT", ("1h",)),
    "reports": Setting({"junit": "SLOT"}, ("junit.xml",)),
    "services": Setting({"idle": {"image": "SLOT", "command": ["sleep", "900"]}}, ("busybox",)),
    "workspace": Setting("SLOT", ("shared",)),
}
#: The reason for each key of tasks and steps that is not in these tables.
OTHER_KEYS = {
    "Every pipeline has it.": "artifacts files image matrix may_fail needs outputs run steps when",
    "It replaces `run` in some steps.": "command entrypoint",
    "It takes no template.": """args async compat dep description docker fail_fast file from language max_parallel name
        provider_token requirements script shell stdin todo""",
    "No release has it in a task, and it changes no result.": "concurrency",
    "The latest release does not have it.": "wait",
    "No release has it; every generated pipeline is also called, and compared with itself.": "call",
    "No release has it, and it needs a package channel.": "tools",
    "It needs a repository.": "changed checkout deploys paths retires reuse split",
    "It needs an approver, a secret or a registry.": "approve build id_tokens publish pull secrets",
}
_OBSERVE = """echo "$(id -u):$(id -g) $PWD $WORD $PLUGIN_WORD $PISTAGE_PARAM_OWN $(ls -d /data)" \
"$(df -k /dev/shm | awk 'END {print $2}')" SLOT >>/workspace/seen
"""
_FINISH = """cd /workspace; touch seen; cat earlier/seen >>seen || true
echo '<testsuite><testcase name="a"/></testsuite>' >junit.xml
cat seen >"$PISTAGE_OUTPUTS/seen"; echo alpine >"$PISTAGE_OUTPUTS/image"; seq 2 >"$PISTAGE_OUTPUTS/items"
"""


class GeneratedCase:
    """The pipeline of a seed, and facts about it. One seed in ten has a parameter that turns everything off."""

    def __init__(self, seed: int) -> None:
        self._rng = Random(seed)
        self._parameters: dict[str, Any] = {"enabled": True, "disabled": False, "full": seed % 10 != 3}
        self.runs_nothing = not self._parameters["full"]
        self.has_invalid_skipped_image = seed % 10 == 2
        self.is_in_working_tree = seed % 2 == 1 and seed % 20 != 13
        first = self._task([self._true()], [self._false()]) | {"when": ".full"}
        second = self._task([".matrix.n == '1'", self._true()], [".matrix.n == '3'", self._false()]) | {
            "needs": ["first", "unused"],
            "when": ".needs.first.outputs.items is defined",
            "matrix": {"n": "{{ .needs.first.outputs.items }}"},
            "image": "{{ .needs.first.outputs.image }}",
            "files": {"earlier/": "first.seen"},
            "may_fail": self._rng.random() < 0.5,
        }
        second["steps"].insert(2, {"when": f".matrix.n == '{self._rng.randint(1, 4)}'", "run": "exit 7"})
        tasks = {"first": first, "unused": self._task([], []) | {"when": self._false()}, "second": second}
        self.document = {
            "name": f"Seed {seed}",
            "title": self._template("A title"),
            "concurrency": self._template(1),
            "when": self._true(),
            "image": self._template("alpine"),
            "retry": 0,
            **self._settings({key: _SHARED[key] for key in ("env", "timeout", "workdir")}),
            "with": self._parameters,
            "uses": tasks,
        }

    def _task(self, true: list[str], false: list[str]) -> dict[str, Any]:
        steps = [self._step(when) for when in true]
        steps.append({"when": "always", "run": _FINISH})
        # These come last, because a step without an image would run in the container of a skipped one.
        steps += map(self._skipped_step, false)
        return self._settings(TASK_SETTINGS) | {
            "outputs": {"seen": {}, "image": {}, "items": {"type": "list"}},
            "artifacts": {"seen": {"paths": self._template("seen"), "when": "always"}},
            "steps": steps,
        }

    def _step(self, when: str) -> dict[str, Any]:
        script = _OBSERVE.replace(SLOT, self._template(self._rng.choice(["word", 10, False])))
        command = self._rng.choice([{"run": script}, {"entrypoint": [self._template("sh"), "-c"], "command": [script]}])
        return self._settings(STEP_SETTINGS) | command | {"when": when, "image": self._template("busybox")}

    def _skipped_step(self, when: str) -> dict[str, Any]:
        if ".matrix" in when:
            invalid = "{{ .needs.unused.outputs.image }}"
            keys = {key: STEP_SETTINGS[key].filled(invalid) for key in ("env", "with", "cache")}
        else:
            invalid = self._rng.choice(["{{ .absent }}", self._template(""), self._template("a,b:")])
            keys = {key: setting.filled(invalid) for key, setting in STEP_SETTINGS.items()}
        image = invalid if self.has_invalid_skipped_image else "alpine"
        return keys | {"when": when, "image": image, "run": 'echo "$PISTAGE_PARAM_OWN"; exit 9'}

    def _settings(self, settings: dict[str, Setting]) -> dict[str, Any]:
        chosen = {key: one for key, one in settings.items() if self._rng.random() < 0.5}
        return {key: one.filled(self._template(self._rng.choice(one.values))) for key, one in chosen.items()}

    def _template(self, value: Any) -> str:
        """Return a template whose result is `value`."""
        self._parameters[name := f"p{len(self._parameters)}"] = value
        form = self._rng.choice([".NAME", ".absent | default(.NAME)", ".NAME if .enabled else .disabled"])
        return "{{ " + form.replace("NAME", name) + " }}"

    def _true(self) -> str:
        return self._rng.choice([".enabled", "not .disabled", "{{ .enabled or .disabled }}"])

    def _false(self) -> str:
        return self._rng.choice([".disabled", ".absent is defined", "{{ .enabled and .disabled }}"])
