"""Hints that give the Pistage equivalent of GitHub actions and of other CI tools' conditions and built-in behavior."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.plans.plan import When
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, shortened

IN_REPOSITORY: Final = (
    "put the file in .pistage/; test it there with pistage run, and use pistage repo add to run it on pushes"
)
NO_CLONE: Final = "remove it: each task of a file in .pistage/ checks out the commit automatically"
ON_MAIN: Final = "when: .git.branch == 'main'"
BY_PATHS: Final = "write paths: [web/] in the task, or in 'on' for the whole file"
FOR_ONE_BRANCH: Final = "pistage secret set NAME --repo REPOSITORY --branch main restricts a secret to a branch"
WAIT_FOR_APPROVAL: Final = "write approve: true in the task that needs manual approval"

# --- actions of GitHub ---------------------------------------------------------------------------------------

_ACTIONS: Final = (
    ("actions/checkout", f"{NO_CLONE}; for another repository write dep: Clone Repository"),
    ("actions/cache", "add to the step that fills the cache: cache: {paths: [~/.npm], key: node22}"),
    ("actions/upload-artifact", "add to the task that creates the files: artifacts: {report: report.html}"),
    ("actions/download-artifact", "add to the task that downloads the artifact: files: {dist/: build.dist}"),
    ("actions/setup-", "give the task or the next step an image with that tool, such as image: python:3.12"),
    (
        "docker/login-action",
        "to pull images, use pistage registry login HOST; to push, give the 'build' step a 'login'",
    ),
    ("docker/build-push-action", "write build: {tags: ['HOST/NAME:TAG'], push: true}"),
    ("docker/setup-", "remove it: a 'build' step needs no setup"),
    ("aws-actions/configure-aws-credentials", "write id_tokens, or secrets: {AWS_SECRET_ACCESS_KEY: …}"),
    ("slackapi/", "write dep: Post to Slack"),
    ("dorny/paths-filter", BY_PATHS),
)


def hint_for_action(name: str) -> str | None:
    """Return a hint on how to replace the GitHub action `name`, or None if `name` is not one."""
    # GitHub's forms are `docker://IMAGE`, `./DIRECTORY` and `OWNER/REPOSITORY[@REF]`.
    if not re.fullmatch(r"(?:docker://\S+|\./\S*|[\w.-]+/[\w./-]+(?:@\S+)?)", name):
        return None
    known = next((hint for start, hint in _ACTIONS if name.startswith(start)), None)
    if known is not None:
        return known
    may_be_pistage_action = re.fullmatch(r"[\w./-]+", name) and not name.startswith("./")  # such as `team/deploy`
    if may_be_pistage_action:
        return None
    return "replace it with commands in 'run' or with a Pistage action; see pistage action ls"


# --- steps ---------------------------------------------------------------------------------------------------

#: Steps that Buildkite and CircleCI write as a single word. They are not commands.
_WORD_STEPS: Final = {
    "wait": "remove it: the steps of a task run in order; to order tasks, write needs: [build]",
    "block": WAIT_FOR_APPROVAL,
    "checkout": NO_CLONE,
    "setup_remote_docker": "write docker: true in the task; to build an image, write a 'build' step",
}


def hint_for_step(text: str) -> str:
    """Return a hint for a step that is a string instead of a mapping."""
    return _WORD_STEPS.get(text, f"write '- run: {text}'")


# --- conditions ----------------------------------------------------------------------------------------------

#: Conditions of other tools, and the equivalent values of Pistage's `when`.
_CONDITIONS: Final = {
    "on_success": When.SUCCESS,
    "succeeded": When.SUCCESS,
    "success()": When.SUCCESS,
    "succeeded()": When.SUCCESS,
    "on_failure": When.FAILURE,
    "failed": When.FAILURE,
    "failure()": When.FAILURE,
    "failed()": When.FAILURE,
    "always()": When.ALWAYS,
    "never": "false",
}


def hint_for_condition(text: str) -> str:
    """Return a hint for a condition from GitHub Actions, GitLab or Azure, or "" for any other string."""
    word = text.strip().removeprefix("${{").removesuffix("}}").strip().lower()
    if word in {"!cancelled()", "success() || failure()"}:
        return "write 'when: always', which also runs after a cancellation"
    if word == "delayed":
        return "remove it, and delay the task: wait: 10m"
    if word == "manual":
        return WAIT_FOR_APPROVAL
    equivalent = _CONDITIONS.get(word)
    return "" if equivalent is None else f"write 'when: {equivalent}'"


# --- values of other tools -----------------------------------------------------------------------------------

_FOR_OUTPUT: Final = 'write outputs: [version], and in a step: echo 1.2 >"$PISTAGE_OUTPUTS/version"'
_FOR_EVENT: Final = "write a condition, such as when: .git.event == 'push' and .git.branch == 'main'"
#: Mappings that other tools write where Pistage expects something else. For example, GitLab's `image: {name: alpine}`
#: matches the row ("image", "name", …), and gets the hint "write image: alpine".
#:
#: Each row has a pattern for the label by which messages name the value, a key inside the mapping, and a hint. In the
#: hint, `<value>` is that key's value, and `<name>` is the last word of the label, such as a variable's name.
_MAPPINGS: Final = (
    ("the variable .*", "from_secret", "move it from 'env' to secrets: {<name>: <value>}"),
    ("image", "name", "write image: <value>"),
    ("needs", "job", "write needs: [<value>]; to get its artifacts, add 'files'"),
    (r"cache\.key", "files", "write cache: {paths: [/root/.npm], key: npm, files: [package-lock.json]}"),
    ("when", "status", "write when: failure, or when: always"),
    ("when", "event", _FOR_EVENT),
    ("when", "branch", _FOR_EVENT),
)


def hint_for_value(label: str, node: Node) -> str | None:
    """Return a hint if a value of the wrong type has the form that another tool uses for the key `label`."""
    if isinstance(node, ScalarNode):
        return _FOR_OUTPUT if label.startswith("outputs.") and "${{" in node.text else None
    first = node.items[0] if isinstance(node, ListNode) and node.items else node
    entries = first.entries if isinstance(first, MapNode) else {}
    for pattern, key, hint in _MAPPINGS:
        if key in entries and re.fullmatch(pattern, label):
            value = entries[key]
            text = shortened(value.text, 60) if isinstance(value, ScalarNode) else "…"
            return hint.replace("<name>", label.rpartition(" ")[2]).replace("<value>", text)
    return None
