"""The predefined environment variables of other CI tools, and their equivalents in Pistage."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from pistage.core.definition.document.foreign_expressions import EVENT_OR_PUSH, OWNER, SHORT_REF, of_pull_request


class _GitProperty(NamedTuple):
    """A property of a run's commit or event, and how other tools and Pistage provide it."""

    foreign_names: str  # the variables of other tools, separated by spaces
    expression: str
    variable: str = ""  # Pistage's variable, if it has one


def _by_single_name(table: dict[str, str]) -> dict[str, str]:
    """Split the keys of a table at spaces: {"A B": x} becomes {"A": x, "B": x}."""
    return {name: value for names, value in table.items() for name in names.split()}


_GIT_PROPERTIES: Final = (
    _GitProperty(
        "GITHUB_SHA CI_COMMIT_SHA CI_BUILD_REF DRONE_COMMIT DRONE_COMMIT_SHA",
        ".git.commit",
        variable="PISTAGE_GIT_COMMIT",
    ),
    _GitProperty("CI_COMMIT_SHORT_SHA", ".git.short_commit"),
    _GitProperty("GITHUB_REF CI_COMMIT_REF DRONE_COMMIT_REF", ".git.ref", variable="PISTAGE_GIT_REF"),
    _GitProperty("GITHUB_REF_NAME CI_COMMIT_REF_NAME CI_BUILD_REF_NAME", SHORT_REF),
    _GitProperty(
        "CI_COMMIT_REF_SLUG", f"({SHORT_REF}) | lower | replace('/', '-') | replace('.', '-') | replace('_', '-')"
    ),
    _GitProperty("CI_COMMIT_BRANCH DRONE_BRANCH DRONE_COMMIT_BRANCH", ".git.branch", variable="PISTAGE_GIT_BRANCH"),
    _GitProperty(
        "CI_DEFAULT_BRANCH CI_REPO_DEFAULT_BRANCH DRONE_REPO_BRANCH",
        ".git.default_branch",
        variable="PISTAGE_GIT_DEFAULT_BRANCH",
    ),
    _GitProperty("CI_COMMIT_TAG CI_BUILD_TAG DRONE_TAG", ".git.tag", variable="PISTAGE_GIT_TAG"),
    _GitProperty("CI_COMMIT_MESSAGE DRONE_COMMIT_MESSAGE", ".git.message", variable="PISTAGE_GIT_MESSAGE"),
    _GitProperty("CI_COMMIT_AUTHOR DRONE_COMMIT_AUTHOR", ".git.author", variable="PISTAGE_GIT_AUTHOR"),
    _GitProperty("GITHUB_ACTOR GITLAB_USER_LOGIN", ".git.sender", variable="PISTAGE_GIT_SENDER"),
    _GitProperty("GITHUB_EVENT_NAME CI_PIPELINE_SOURCE", EVENT_OR_PUSH),
    _GitProperty("CI_PIPELINE_EVENT DRONE_BUILD_EVENT", ".git.event", variable="PISTAGE_GIT_EVENT"),
    _GitProperty(
        "GITHUB_REPOSITORY CI_PROJECT_PATH CI_REPO DRONE_REPO", ".git.repository", variable="PISTAGE_GIT_REPOSITORY"
    ),
    _GitProperty("GITHUB_REPOSITORY_OWNER CI_REPO_OWNER DRONE_REPO_OWNER", OWNER),
    _GitProperty("CI_PROJECT_URL CI_REPO_URL DRONE_REPO_LINK", ".git.url", variable="PISTAGE_GIT_URL"),
    _GitProperty(
        "CI_MERGE_REQUEST_IID CI_COMMIT_PULL_REQUEST DRONE_PULL_REQUEST",
        of_pull_request("number"),
        variable="PISTAGE_GIT_PULL_REQUEST",
    ),
    _GitProperty(
        "GITHUB_HEAD_REF CI_MERGE_REQUEST_SOURCE_BRANCH_NAME CI_COMMIT_SOURCE_BRANCH DRONE_SOURCE_BRANCH",
        of_pull_request("branch"),
        variable="PISTAGE_GIT_PULL_REQUEST_BRANCH",
    ),
    _GitProperty(
        "GITHUB_BASE_REF CI_MERGE_REQUEST_TARGET_BRANCH_NAME CI_COMMIT_TARGET_BRANCH DRONE_TARGET_BRANCH",
        of_pull_request("base"),
        variable="PISTAGE_GIT_PULL_REQUEST_BASE",
    ),
)
_EXPRESSION_BY_NAME: Final = _by_single_name({row.foreign_names: row.expression for row in _GIT_PROPERTIES})
_VARIABLE_BY_EXPRESSION: Final = {row.expression: row.variable for row in _GIT_PROPERTIES if row.variable}
#: Variables whose equivalent is a constant or a Pistage variable.
_EQUIVALENT_BY_NAME: Final = _by_single_name(
    {
        "GITHUB_WORKSPACE CI_PROJECT_DIR CI_WORKSPACE DRONE_WORKSPACE": "/workspace",
        "GITLAB_CI": "true",
        "CI_PIPELINE_URL CI_JOB_URL DRONE_BUILD_LINK": "$PISTAGE_RUN_URL",
        "RUNNER_TEMP": "/tmp",
        "RUNNER_OS": "Linux",
        "GITHUB_RUN_NUMBER GITHUB_RUN_ID CI_PIPELINE_IID CI_PIPELINE_ID CI_PIPELINE_NUMBER DRONE_BUILD_NUMBER": (
            "$PISTAGE_RUN_NUMBER"
        ),
        "DAG_RUN_ID DAG_REQUEST_ID": "$PISTAGE_RUN_ID",
        "GITHUB_WORKFLOW CI_WORKFLOW_NAME DAG_NAME": "$PISTAGE_RUN_NAME",
        "GITHUB_JOB CI_JOB_NAME CI_BUILD_NAME": "$PISTAGE_TASK",
        "CI_STEP_NAME DRONE_STEP_NAME DAG_RUN_STEP_NAME": "$PISTAGE_STEP",
        "GITHUB_RUN_ATTEMPT": "$PISTAGE_ATTEMPT",
    }
)
#: Variables without a direct equivalent, with a hint on what to do instead.
_HINT_BY_NAME: Final = _by_single_name(
    {
        "GITHUB_OUTPUT": (
            "declare it in 'outputs' of the task, and write echo 1.2 >\"$PISTAGE_OUTPUTS/version\"; for a later step of"
            ' the same task write echo 1.2 >"$PISTAGE_ENV/VERSION"'
        ),
        "GITHUB_ENV": 'write a file for each variable: echo 1.2 >"$PISTAGE_ENV/VERSION"',
        "GITHUB_PATH": 'write echo "/the/directory:$PATH" >"$PISTAGE_ENV/PATH"',
        "GITHUB_STEP_SUMMARY": 'append Markdown to "$PISTAGE_SUMMARY"',
        "CI_JOB_TOKEN CI_BUILD_TOKEN CI_REGISTRY_PASSWORD CI_DEPLOY_PASSWORD CI_NETRC_PASSWORD": (
            "there is no token for the Git provider: store one with pistage secret set, and name it in 'secrets'"
        ),
    }
)
#: The names of further variables that other tools set, such as CIRCLE_JOB or GITHUB_API_URL. They get a general hint.
_OF_OTHER_TOOLS: Final = re.compile(
    r"(?:CI|DRONE|CIRCLE|BUILDKITE|TRAVIS)_\w+|GITLAB_USER_\w+|DAG_(?:RUN|EXECUTION|SCHEDULER)_\w+"
    r"|RUNNER_(?:ARCH|NAME|TOOL_CACHE|DEBUG)|GITHUB_(?:ACTION|ACTOR|API_URL|BASE_REF|EVENT_|GRAPHQL_URL|HEAD_REF|REF_"
    r"|REPOSITORY_|SERVER_URL|TRIGGERING_ACTOR|WORKFLOW_)\w*"
)
#: The variables that the shell or the system sets, such as HOME, OLDPWD or BASH_SOURCE.
_OF_SYSTEM: Final = re.compile(
    r"_|HOME|PATH|(?:OLD)?PWD|E?UID|PPID|HOSTNAME|SHELL|RANDOM|SECONDS|LINENO|IFS|LANG|TERM|REPLY|OPT(?:ARG|IND)|OSTYPE"
    r"|PIPESTATUS|FUNCNAME|BASH(?:PID|_(?:SOURCE|REMATCH|VERSION|COMMAND|LINENO))?"
)


def hint_for_variable(name: str, *, is_literal: bool = False) -> str | None:
    """Return a hint on how to replace a variable that only other tools set, or None for any other variable.

    `is_literal` means that the variable is used in a value that no shell expands.
    """
    if expression := _EXPRESSION_BY_NAME.get(name):
        replacement = _replacement_for(name, expression, is_literal=is_literal)
        return f"write {replacement}, which is set for files in .pistage/"
    if equivalent := _EQUIVALENT_BY_NAME.get(name):
        needs_shell = "$" in equivalent  # it is another variable, such as $PISTAGE_TASK
        if is_literal and needs_shell:
            return f"build the value in the script, from {equivalent}"
        return f"write {equivalent}"
    if name in _HINT_BY_NAME:
        return _HINT_BY_NAME[name]
    if _OF_OTHER_TOOLS.fullmatch(name):
        how = "write the value literally" if is_literal else "set it in 'env'"
        return f"{how}, or make it a parameter, with its value in 'with'"
    return None


def variable_for(expression: str) -> str | None:
    """Return the environment variable that holds the value of a `.git` expression, or None."""
    return _VARIABLE_BY_EXPRESSION.get(expression.removeprefix("(").removesuffix(")"))


def is_of_system(name: str) -> bool:
    """Return whether the variable `name` belongs to the shell, and so cannot be a setting of the project."""
    return _OF_SYSTEM.fullmatch(name) is not None


def _replacement_for(name: str, expression: str, *, is_literal: bool) -> str:
    """Return what to write instead of the variable `name`, whose value in Pistage is `expression`."""
    template = "{{ " + expression + " }}"
    if is_literal:
        return template
    if variable := variable_for(expression):
        return f"${variable}"
    return f'env: {{{name}: "{template}"}}'
