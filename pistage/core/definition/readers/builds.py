"""Readers for the steps `build` and `publish`, and for `docker`, which gives a task a private engine."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import check_keys, map_field, scalar_field, text_field, wrong_kind
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.units import VARIABLE
from pistage.core.definition.readers.conditions import evaluate_when
from pistage.core.definition.readers.runtime_expressions import as_boolean
from pistage.core.definition.readers.secrets import SECRET_NAME_SCHEMA, secret_field
from pistage.core.definition.templates.rendering import Renderer, SpecialValues
from pistage.core.definition.templates.runtime_expressions import RuntimeString
from pistage.core.definition.templates.scope import Scope
from pistage.core.definition.templates.template import is_template
from pistage.core.plans.build_options import checked_platform, checked_tag, entries_in, workspace_path
from pistage.core.plans.builds import BUILD_OUTPUTS, Build, BuildLogin, BuildValue, Publication
from pistage.core.plans.plan import StepSecret
from pistage.core.plans.runtime_expressions import Output
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, is_null, is_true, shortened
from pistage.core.values.scalars import ScalarKind
from pistage.errors import PistageError
from pistage.value import Mutable, field, replace

_FROM_ENV: Final = level_of(
    "a value of build",
    KeySpec(
        "from_env",
        "The step's variable that holds the value. Every string of `build` and `publish` accepts it.",
        schemas.text(f"^{VARIABLE}$"),
        example="VALUE",
    ),
)
_VALUE: Final = schemas.any_of(schemas.word(), schemas.mapping(_FROM_ENV, "from_env"))
_VALUES: Final = schemas.one_or_many(_VALUE, limits.BUILD_ENTRIES_MAX)
_PAIRS: Final = schemas.any_of(
    schemas.map_of(schemas.absent_or(_VALUE)), schemas.list_of(_VALUE, most=limits.BUILD_ENTRIES_MAX)
)
_LOGIN: Final = level_of(
    "a login",
    KeySpec("registry", "The registry's host.", _VALUE, default_text="Docker Hub", example="registry.example.com"),
    KeySpec("username", "The user name.", _VALUE, example="ci"),
    KeySpec(
        "password",
        "The name of the secret that holds the password, or `{from_env: NAME}`.",
        schemas.any_of(SECRET_NAME_SCHEMA, schemas.mapping(_FROM_ENV, "from_env")),
        example="registry-password",
    ),
)
_LOGINS: Final = KeySpec(
    "login",
    "Registry logins for this step.",
    schemas.one_or_many(schemas.mapping(_LOGIN, "username", "password"), limits.BUILD_ENTRIES_MAX),
    default_text="the stored login",
    example={"username": "ci", "password": "registry-password"},
)
_SECRET_ID: Final = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,99}"
BUILD: Final = level_of(
    "build",
    KeySpec(
        "context",
        "The directory that is sent to the builder.",
        _VALUE,
        default_text="the working directory",
        example="server",
    ),
    KeySpec(
        "dockerfile",
        "The path of the Dockerfile.",
        _VALUE,
        default_text="`Dockerfile` in the context",
        example="ci/Dockerfile",
    ),
    KeySpec("target", "The stage to build.", _VALUE, default_text="the last stage", example="test"),
    KeySpec("args", "Build arguments, by name.", _PAIRS, example={"VERSION": "1.4.0"}),
    KeySpec("labels", "Labels of the image, by name.", _PAIRS, example={"team": "shop"}),
    KeySpec("tags", "The names of the image.", _VALUES, example=["registry.example.com/shop:1.4"]),
    KeySpec("platforms", "Target platforms.", _VALUES, default_text="the agent's platform", example=["linux/arm64"]),
    KeySpec(
        "secrets",
        "Secrets for `RUN --mount=type=secret`, as `ID: name`.",
        schemas.map_of(schemas.absent_or(SECRET_NAME_SCHEMA), names=_SECRET_ID),
        example={"npmrc": "npm-config"},
    ),
    KeySpec(
        "push", "Whether to push the tags: `true`, `false` or a condition.", schemas.word(), default=False, example=True
    ),
    KeySpec(
        "cache",
        "The layer cache: `true`, `false`, or the name of an image that holds it.",
        _VALUE,
        default=True,
        example=False,
    ),
    _LOGINS,
)
_PUBLISH: Final = level_of(
    "publish",
    KeySpec(
        "image",
        "The output `image` of a build, or an image in a registry.",
        _VALUE,
        example="registry.example.com/shop:1.4",
    ),
    KeySpec("tags", "The names that the image gets.", _VALUES, example=["registry.example.com/shop:stable"]),
    _LOGINS,
)
#: For each key, a function that raises PistageError if a literal value is invalid. Its result is ignored. A relative
#: path depends on the step's working directory, so only absolute paths are checked here.
_LITERAL_CHECKS: Final[dict[str, Callable[[str], object]]] = {
    "tags": lambda text: [checked_tag(entry) for entry in entries_in(text)],
    "cache": lambda text: [checked_tag(entry) for entry in entries_in(text)],
    "platforms": lambda text: [checked_platform(entry) for entry in entries_in(text)],
    "context": lambda text: text.startswith("/") and workspace_path("/", text),
    "dockerfile": lambda text: text.startswith("/") and workspace_path("/", text),
}
#: Step keys that configure or select a container. The agent alone controls the container of a build.
NOT_WITH_BUILD: Final = ("image", "from", "user", "volumes", "networks", "cache")


def build_schema() -> Schema:
    """Return the schema of `build`, which is `true` or a mapping."""
    return schemas.any_of({"type": "boolean", "not": {"const": False}}, schemas.mapping(BUILD))


def publish_schema() -> Schema:
    return schemas.mapping(_PUBLISH, "image", "tags")


def names_tags(node: Node | None) -> bool:
    return isinstance(node, MapNode) and node.get("tags") is not None


def looks_like_build(node: Node | None) -> bool:
    """Return whether the value of a key named `build` describes a build, and not a task or a note of that name."""
    if isinstance(node, MapNode):
        return bool(node.entries) and node.entries.keys() <= BUILD.keys
    return isinstance(node, ScalarNode) and node.kind is ScalarKind.BOOLEAN and is_true(node)


def with_build_outputs(outputs: tuple[Output, ...], builds: Sequence[MapNode]) -> tuple[Output, ...]:
    """Add `image` and `digest` to the outputs of a task whose build steps are `builds`.

    If every build may be skipped or may fail, the task can succeed without an image. The two outputs then get the
    default value "". An output's declaration is written as JSON.
    """
    if not builds:
        return outputs
    is_certain = any(step.get("when") is None and step.get("may_fail") is None for step in builds)
    declaration = "{}" if is_certain else '{"default":""}'
    names = {output.name for output in outputs}
    added = [Output(name=name, declared=declaration) for name in BUILD_OUTPUTS if name not in names]
    return (*outputs, *added)


def docker_field(report: DocumentReport, node: Node, label: str) -> bool | None:
    """Read `docker`, or return None if it is not a boolean.

    That mistake is only a warning in a stored file (a "slip"), because earlier releases ignored the key.
    """
    if isinstance(node, ScalarNode) and node.kind is ScalarKind.BOOLEAN:
        return is_true(node)
    hint = "write docker: true for a private Docker engine; to select a container, write image: alpine"
    report.slip(node, "wrong-kind", f"{label} must be true or false", hint)
    return None


class BuildReader(Mutable, kw_only=False):
    """Reads the `build` or `publish` of one step, and collects the variables and secrets that it needs.

    The plan of a build must not change during the run. A value that is known only then, such as another task's output,
    is therefore put into a new variable in `env`, such as BUILD_VALUE_1. The build refers to that variable.

    The parameter `may_have` says which restricted values a template may use. `SpecialValues.LATE` allows runtime
    expressions, and `SpecialValues.TEXT` allows the free-text inputs of a manual run.

    `renderer.scripts.check_image` records the untrusted parameters that could choose an image's registry or namespace.
    Whether they are errors is decided later.
    """

    report: DocumentReport
    renderer: Renderer
    scope: Scope
    env: dict[str, str] = field(default_factory=dict)
    secrets: dict[str, StepSecret] = field(default_factory=dict)

    def read(self, node: Node) -> Build:
        """Render and validate the value of `build`."""
        if not isinstance(node, MapNode):
            if not looks_like_build(node):
                hint = "write build: true, or build: {context: web, tags: ['shop:dev']}"
                wrong_kind(self.report, node, "build", "true or a mapping", hint)
            return Build()
        check_keys(self.report, node, BUILD)
        self._check_literals(node)
        default = Build()
        push = self._push(node.get("push")) or default.push
        cache = self._value(node.get("cache"), "cache") if node.get("cache") is not None else default.cache
        may_push = push != default.push  # the default is "false"
        if may_push and node.get("tags") is None:
            self.report.error(node.keys["push"], "no-tags", "'push' needs 'tags'", "write tags: ['HOST/NAME:TAG']")
        logins = tuple(self._logins(node.get("login")))
        if _is_condition(node.get("push")) and not may_push:
            # The condition is false in this run, for example in a pull request from a fork. Such a run may be denied
            # the passwords, and must still be able to build. Drop the logins, whose passwords are the only secrets yet.
            self.secrets.clear()
            logins = ()
        return Build(
            context=self._value(node.get("context"), "context"),
            dockerfile=self._value(node.get("dockerfile"), "dockerfile"),
            target=self._value(node.get("target"), "target"),
            args=self._pairs(node.get("args"), "args", SpecialValues.LATE),
            labels=self._pairs(node.get("labels"), "labels", SpecialValues.LATE | SpecialValues.TEXT),
            tags=self._tags(node),
            platforms=tuple(self._value(one, "a platform") for one in self._items(node.get("platforms"), "platforms")),
            secrets=tuple(self._build_secrets(node.get("secrets"))),
            logins=logins,
            push=push,
            cache=cache,
        )

    def read_publication(self, node: Node) -> Publication:
        """Render and validate the value of `publish`."""
        hint = "write publish: {image: '{{ .needs.image.outputs.image }}', tags: 'HOST/NAME:TAG'}"
        if (mapping := map_field(self.report, node, "publish", hint=hint)) is None:
            return Publication()
        check_keys(self.report, mapping, _PUBLISH)
        # Keys of `build` are errors here. If `push: false` were merely ignored, the image would be published.
        only_for_build = BUILD.keys - _PUBLISH.keys
        for key in sorted(mapping.keys.keys() & only_for_build):
            advice = "put the condition in the step's 'when'" if key == "push" else "move it to 'build'"
            self.report.error(mapping.keys[key], "no-effect", f"'{key}' has no effect in 'publish'", advice)
        self._check_literals(mapping)
        image = mapping.get("image")
        tags = self._tags(mapping)
        if image is None or not tags:
            self.report.error(node, "bad-build", "'publish' needs 'image' and 'tags'", hint)
        self.renderer.scripts.check_image(image, self.scope, self.report)
        return Publication(image=self._value(image, "image"), tags=tags, logins=(*self._logins(mapping.get("login")),))

    def _tags(self, node: MapNode) -> tuple[BuildValue, ...]:
        return tuple(self._value(self._checked_tag(one), "a tag") for one in self._items(node.get("tags"), "tags"))

    def _check_literals(self, build: MapNode) -> None:
        """Report literal strings that the agent would reject. Templates are checked later, when their step runs."""
        if self.scope.is_skipped:
            return
        for key, check in _LITERAL_CHECKS.items():
            node = build.get(key)
            for one in node.items if isinstance(node, ListNode) else (node,):
                if isinstance(one, ScalarNode) and one.kind is ScalarKind.TEXT and not is_template(one.text):
                    try:
                        check(one.text)
                    except PistageError as error:
                        self.report.error(one, "bad-build", error.message, error.hint)

    def _value(self, node: Node | None, label: str, may_have: SpecialValues = SpecialValues.LATE) -> BuildValue:
        """Read one string of a build: a literal, a template, or `{from_env: NAME}`. An absent string is empty."""
        if isinstance(node, MapNode) and "from_env" in node.entries:
            check_keys(self.report, node, _FROM_ENV)
            variable = text_field(self.report, node.entries["from_env"], "from_env") or ""
            if variable and not re.fullmatch(VARIABLE, variable):
                message = f"'{shortened(variable)}' is not a valid variable name"
                self.report.error(node, "bad-variable", message, "write the name without '$', as in {from_env: TAG}")
            return BuildValue(variable=variable)
        rendered = node and self.renderer.node(node, self.scope, self.report, may_have)
        return self._literal_or_variable(scalar_field(self.report, rendered, label) or "")

    def _literal_or_variable(self, text: str) -> BuildValue:
        """Return `text` as a literal or, if it is evaluated during the run, as a new variable in `env`."""
        if not isinstance(text, RuntimeString):
            return BuildValue(text=text)
        variable = f"BUILD_VALUE_{len(self.env) + 1}"
        self.env[variable] = text
        return BuildValue(variable=variable)

    def _items(self, node: Node | None, label: str) -> tuple[Node, ...]:
        """Return the items of a list, or a single value as one item. Return nothing if there are too many."""
        if node is None:
            return ()
        items = node.items if isinstance(node, ListNode) else (node,)
        return items if self._check_count(node, label, len(items)) else ()

    def _check_count(self, node: Node, label: str, count: int) -> bool:
        """Return whether `count` entries are within the limit, and report an error if they are not."""
        if count > limits.BUILD_ENTRIES_MAX:
            message = f"'{label}' has {count} entries; the limit is {limits.BUILD_ENTRIES_MAX}"
            self.report.error(node, "too-many-entries", message, "remove some")
        return count <= limits.BUILD_ENTRIES_MAX

    def _pairs(self, node: Node | None, label: str, may_have: SpecialValues) -> tuple[BuildValue, ...]:
        """Read `args` or `labels`: a mapping, or a list of NAME=VALUE lines."""
        if isinstance(node, ListNode):
            return tuple(self._value(one, f"an entry of {label}") for one in self._items(node, label))
        mapping = map_field(self.report, node, label, "a mapping, or a list of NAME=VALUE")
        if mapping is None or not self._check_count(mapping, label, len(mapping.entries)):
            return ()
        for name in mapping.entries:
            if not name or "=" in name:
                message = f"'{shortened(name)}' is not a valid name in '{label}'"
                self.report.error(mapping.keys[name], "bad-name", message, "write NAME: value")
        return tuple(
            replace(self._value(item, f"'{shortened(name, 40)}' in {label}", may_have), name=name)
            for name, item in mapping.entries.items()
            if not is_null(item)
        )

    def _checked_tag(self, node: Node) -> Node:
        """Report a tag in which an untrusted parameter could select the repository or add a tag. Return `node`."""
        self.renderer.scripts.check_image(node, self.scope, self.report)
        if not isinstance(node, ScalarNode):
            return node
        for name in sorted(self.renderer.names_in(node.text)):
            entry = self.scope.entries.get(name)
            if entry is None or not entry.foreign:  # `foreign` has the untrusted strings in the value
                continue
            if isinstance(entry.value, str) and re.search("[,\n]", entry.value):
                message = f"the value of '{shortened(name, 40)}' has a comma or a line break, which would add a tag"
                self.report.error(node, "free-text", message, "give a value without it")
        return node

    def _push(self, node: Node | None) -> BuildValue | None:
        """Read `push` as "true", "false" or a variable. It is evaluated like the `when` of a step."""
        if node is None:
            return None
        verdict = evaluate_when(node, self.scope, self.renderer, self.report)
        if verdict.when is not None:  # a keyword such as `always`
            wrong_kind(self.report, node, "push", "true, false or a condition", "for example, write push: true")
        if verdict.late is not None:  # a condition that is evaluated during the run
            return self._literal_or_variable(as_boolean(verdict.late))
        return BuildValue(text="true" if verdict.skip_reason is None else "false")

    def _secret(self, node: Node, label: str) -> str:
        """Request the secret that `node` names, and return the variable in which the step gets it."""
        variable = f"BUILD_SECRET_{len(self.secrets) + 1}"
        if not isinstance(node, ScalarNode):
            wrong_kind(self.report, node, label, "the name of a secret", "store it with pistage secret set NAME")
        elif secret := secret_field(self.report, label, self.renderer.node(node, self.scope, self.report)):
            self.secrets[variable] = replace(secret, variable=variable)
        return variable

    def _build_secrets(self, node: Node | None) -> Iterator[tuple[str, str]]:
        mapping = map_field(self.report, node, "secrets", "a mapping of ids to names of secrets")
        if mapping is None or not self._check_count(mapping, "secrets", len(mapping.entries)):
            return
        for name, item in mapping.entries.items():
            if not re.fullmatch(_SECRET_ID, name):
                message = f"'{shortened(name)}' is not a valid id of a build secret"
                self.report.error(mapping.keys[name], "bad-name", message, "use letters, digits, '_', '.' and '-'")
            elif not is_null(item):
                yield name, self._secret(item, name)

    def _logins(self, node: Node | None) -> Iterator[BuildLogin]:
        hint = "write login: {registry: ghcr.io, username: ci, password: NAME_OF_SECRET}"
        for item in self._items(node, "login"):
            if (login := map_field(self.report, item, "login", hint=hint)) is None:
                continue
            check_keys(self.report, login, _LOGIN)
            if login.get("username") is None or (password := login.get("password")) is None:
                self.report.error(login, "bad-login", "a login needs 'username' and 'password'", hint)
                continue
            is_from_env = isinstance(password, MapNode) and "from_env" in password.entries
            yield BuildLogin(
                registry=self._value(login.get("registry"), "registry"),
                username=self._value(login.get("username"), "username"),
                password=self._password_variable(password, is_from_env=is_from_env),
                is_from_env=is_from_env,
            )

    def _password_variable(self, password: Node, *, is_from_env: bool) -> str:
        """Return the variable that will hold a password, which is written as `{from_env: NAME}` or names a secret."""
        if is_from_env:
            return self._value(password, label="").variable  # the errors of `from_env` do not use the label
        return self._secret(password, "password")


def _is_condition(push: Node | None) -> bool:
    """Return whether the value of `push` is a condition, as opposed to a plain `true` or `false`."""
    return isinstance(push, ScalarNode) and push.kind is ScalarKind.TEXT
