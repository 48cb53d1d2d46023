"""The errors for secrets that a task uses but that do not exist, with advice on how to add them."""

from __future__ import annotations

from sqlite3 import Row

from pistage.core.plans.secrets import STORED_PROVIDER_TOKEN
from pistage.errors import Code, PistageError
from pistage.master.secrets import repository_grants
from pistage.master.secrets.environment_grants import DeploymentTarget
from pistage.master.secrets.repository_grants import how_to_run_trusted
from pistage.remedies import Remedy


def lost_password() -> PistageError:
    """Return the error for a registry password of a task that is no longer stored."""
    hint = "submit the pipeline again, with the password"
    return PistageError(Code.NOT_FOUND, "the registry password is no longer stored", hint=hint)


def missing_secret(row: Row, target: DeploymentTarget | None, name: str) -> PistageError:
    """Return the error for the secret `name`. `row` describes the task and its run, and `target` its environment."""
    remedy = _how_to_add(row, target, name)
    if name == STORED_PROVIDER_TOKEN:
        reason = f"only a repository with a GitHub App gets short-lived tokens, and there is no secret {name!r}"
        hint = f"create an access token at the Git provider, and {remedy.hint}"
        return PistageError(Code.NOT_FOUND, reason, hint=hint, remedy=remedy)
    reason = f"there is no secret {name!r}"
    if row["is_untrusted"] and row["is_strict"]:  # it would not get the new secret either
        return PistageError(Code.NOT_FOUND, reason, hint=how_to_run_trusted(row))
    return PistageError(Code.NOT_FOUND, reason, remedy=remedy)


def _how_to_add(row: Row, target: DeploymentTarget | None, name: str) -> Remedy:
    """Return the remedy that adds a missing secret, with the binding that a strict project requires."""
    if not (row["is_strict"] and row["has_repository"]):
        return repository_grants.how_to_add(name)
    # Suggest binding it to the task's environment only if that is restricted to certain repositories.
    environment = target.name if target is not None and target.rule.repositories else ""
    return repository_grants.how_to_add(name, row["repository"], environment)
