"""Determines which Git provider accounts pushed a commit, and so caused the commit's runs.

All pushes to the ref since the ref's last run are taken into account.

The result is a `Causes`. Each of its spans is one move of a ref, and is "traced" once the reported pushes form a chain
from its old commit to its new one. For example, a move from A to C is traced by the pushes A to B and B to C.

A row of the table `push` says that an account moved a ref from `former_id` to `commit_id`. `former_id` is "" if the ref
was new, and `UNTOLD` if the provider did not report it. With `is_author`, the account did not push, but opened the pull
request that contained the commit.

The table `head` has the commit that each ref points to, with its `Causes`. A "forge" is a Git provider.
"""

from __future__ import annotations

import json
import re
import sqlite3
from collections.abc import Collection
from typing import Final

from pistage.core import codec
from pistage.core.commands import versions
from pistage.core.machine.access.linked_accounts import users_of
from pistage.core.machine.masters import command_version
from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, TAGS, GitFacts, PullRequest
from pistage.core.repositories.pushes import UNTOLD, Causes, ForgeAccount, RefSpan
from pistage.core.values.stable_unicode import mask_unassigned
from pistage.value import Mutable, replace

#: Selects the login that last pushed, given a repository id, a ref, its new commit, and its former commit or NULL.
PUSHER: Final = """
SELECT json_extract(account, '$.login') FROM push
WHERE repository_id = ? AND ref = ? AND commit_id = ? AND former_id = COALESCE(?, former_id) AND NOT is_author
ORDER BY at DESC, account LIMIT 1
"""
_SPANS_MAX: Final = 20  # ref updates to track while their pushes are unreported; older ones are recorded as a gap
_CHAIN_COMMITS_MAX: Final = 500  # commits to follow when tracing the pushes of one ref update
_FORGE_URL: Final = """
SELECT json_extract(forge.spec, '$.url') FROM repository
JOIN forge ON forge.project = repository.project AND forge.name = repository.forge WHERE id = ?
"""
# Selects the present URL of each Git provider that used to be at the URL ?1. ?2 is a repository's id.
_NEW_URLS: Final = """
SELECT json_extract(spec, '$.url') FROM forge WHERE ?1 IN (SELECT value FROM json_each(spec, '$.former_urls'))
"""
_NEW_URL_OF_OWN_FORGE: Final = (
    f"{_NEW_URLS} AND (project, name) = (SELECT project, forge FROM repository WHERE id = ?2)"
)
_NEW_URL_OF_ANY_FORGE: Final = f"{_NEW_URLS} ORDER BY project, name LIMIT 1"
_HEAD: Final = "SELECT commit_id, causes FROM head WHERE repository_id = ? AND ref = ?"
# The runs of the repository ?1 for the ref ?2 at the commit ?3, except manual ones.
_RUNS: Final = """
FROM run WHERE project = (SELECT project FROM repository WHERE id = ?1)
AND repository_id = ?1 AND git_ref = ?2 AND git_commit = ?3 AND git_event != 'manual'
"""
_HAS_RUN: Final = f"SELECT 1 {_RUNS} LIMIT 1"
# The unary `+` keeps SQLite from choosing an index for the order of ids, instead of one for the conditions.
_LAST_CAUSES: Final = f"SELECT causes {_RUNS} AND causes IS NOT NULL ORDER BY +id DESC LIMIT 1"
_PUSHES_OF_COMMIT: Final = (
    "SELECT former_id, account, is_author FROM push WHERE repository_id = ? AND ref = ? AND commit_id = ?"
)
# Selects the pushers and authors of several commits on a ref. The third parameter is a JSON list of the commits.
_ACCOUNTS_OF_COMMITS: Final = """
SELECT account, is_author, commit_id FROM push
WHERE repository_id = ? AND ref = ? AND commit_id IN (SELECT value FROM json_each(?))
"""
_AUTHORS_OF_REF: Final = "SELECT account FROM push WHERE repository_id = ? AND ref = ? AND is_author"
_BOT_LOGIN: Final = re.compile(r".+\[bot\]|(project|group)_\d+_bot.*")  # a GitHub App, or an access token of GitLab
_IS_SERVICE: Final = "SELECT 1 FROM user WHERE name = ? AND kind = 'service'"


class _Trace(Mutable):
    """What the recorded pushes say about one span."""

    pushers: set[ForgeAccount]
    authors: set[ForgeAccount]  # of the pull requests that the pushes merged
    is_complete: bool  # all pushes of the span are known


def of_commit(
    db: sqlite3.Connection, repository_id: str, ref: str, commit: str, at: int, *, between: tuple[str, ...] = ()
) -> Causes:
    """Return the pushes that brought `commit` to the branch or tag `ref`, with the accounts that made them.

    The ref either points to the commit already, or is about to move to it. `between` lists the other commits that
    this move adds.
    """
    former, causes_json = _load_head(db, repository_id, ref)
    former_causes = codec.from_json(Causes, causes_json) if causes_json else None
    if former == commit:
        return of_past_commit(db, repository_id, ref, commit)
    # Git providers report a tag's previous value as the tag object, not the commit.
    since = UNTOLD if ref.startswith(TAGS) else former
    # If the commit has had a run, the ref is returning to it, as in A to B and back to A. The recorded push to A may
    # then be the first one, which does not say who moved the ref back.
    is_repeat = _has_run(db, repository_id, ref, commit)
    span = RefSpan(ref=ref, before=since, after=commit, is_repeat=is_repeat)
    if between:  # otherwise the field stays unset
        span = replace(span, commits=between)
    causes = _of_span(db, repository_id, span, at)
    if former_causes is None or _has_run(db, repository_id, ref, former):
        return causes
    # The former commit has had no run, so those who pushed it are also behind this one.
    return merge_causes(causes, trace_causes(db, former_causes))


def of_past_commit(db: sqlite3.Connection, repository_id: str, ref: str, commit: str) -> Causes:
    """Return who pushed `commit` to the branch or tag `ref`, even if the ref has since moved on.

    The result's `at` is the time at which the commit first arrived, or 0 if that is unknown.
    """
    head, causes_json = _load_head(db, repository_id, ref)
    if head != commit:  # the ref has moved on, so use the record of the commit's latest run
        (causes_json,) = db.execute(_LAST_CAUSES, (repository_id, ref, commit)).fetchone() or (None,)
    if not causes_json:
        return of_last_push(db, repository_id, ref, commit, at=0)
    return trace_causes(db, codec.from_json(Causes, causes_json))


def of_pull_request(db: sqlite3.Connection, repository_id: str, about: PullRequest, commit: str, at: int) -> Causes:
    """Return the accounts responsible for a pull request: its author, and those who pushed to its branch.

    For a pull request from a fork, pushes to the branch are not included, because that branch is in another repository.
    """
    own = of_last_push(db, repository_id, about.ref, commit, at)
    if about.is_fork:
        return own
    return merge_causes(own, of_commit(db, repository_id, BRANCHES + about.branch, commit, at))


def of_close(db: sqlite3.Connection, repository_id: str, git: GitFacts, at: int) -> Causes:
    """Return the accounts behind the run for a closed pull request, before its ref is deleted.

    These are the accounts behind the pull request's own runs, the account that merged it (`git.sender`), and the
    pushers of the default branch's commit, whose code runs.
    """
    _, causes_json = _load_head(db, repository_id, git.ref)
    of_pull = trace_causes(db, codec.from_json(Causes, causes_json)) if causes_json else Causes(has_gap=True)
    causes = merge_causes(of_commit(db, repository_id, BRANCHES + git.default_branch, git.commit, at), of_pull)
    if git.sender and all(one.login != git.sender for one in causes.accounts):
        return replace(causes, accounts=(*causes.accounts, ForgeAccount(login=git.sender)))
    return causes


def of_last_push(db: sqlite3.Connection, repository_id: str, ref: str, commit: str, at: int) -> Causes:
    """Return who made the push that moved `ref` to `commit`, ignoring earlier pushes to the ref.

    Use this function when the ref's previous commit is unknown, because earlier pushes cannot be traced then.
    """
    return _of_span(db, repository_id, RefSpan(ref=ref, before=UNTOLD, after=commit), at)


def merge_causes(own: Causes, earlier: Causes) -> Causes:
    """Combine the record of who pushed a commit (`own`) with the record for earlier commits (`earlier`).

    The result lists the accounts from both records. A commit range from `earlier` is retained only if some pushes or
    authors in that range are still unknown, so that later reports from the Git provider can add them.
    """
    incomplete = (span for span in earlier.spans if not span.is_traced or span.lacks_authors)
    spans = tuple(dict.fromkeys((*own.spans, *incomplete)))
    has_gap = own.has_gap or earlier.has_gap or len(spans) > _SPANS_MAX
    accounts = tuple(sorted({*own.accounts, *earlier.accounts}))
    authors = tuple(sorted({*own.authors, *earlier.authors}))
    return replace(own, spans=spans[:_SPANS_MAX], accounts=accounts, authors=authors, has_gap=has_gap)


def trace_causes(db: sqlite3.Connection, causes: Causes) -> Causes:
    """Update `causes`, the record of who pushed a commit, with all pushes that the Git provider has reported so far.

    Return the updated record, which has the provider's present URL.
    """
    causes = _with_present_forge_url(db, causes)
    accounts = set(causes.accounts)
    authors = set(causes.authors)
    spans = []
    for span in causes.spans:
        trace = _trace_span(db, causes.repository_id, span)
        traced_span = replace(span, is_traced=trace.is_complete or span.is_traced)
        spans.append(_with_author_status(db, causes, traced_span, trace.pushers))
        accounts |= trace.pushers
        authors |= trace.authors
    return replace(causes, spans=tuple(spans), accounts=tuple(sorted(accounts)), authors=tuple(sorted(authors)))


def has_service_account(db: sqlite3.Connection, forge_url: str, accounts: Collection[ForgeAccount]) -> bool:
    """Return whether one of the Git provider accounts is a bot, or may belong to a Pistage service account."""
    do_masters_know_bots = command_version(db) >= versions.POSITIVE_ANSWERS_SINCE
    if do_masters_know_bots and any(_BOT_LOGIN.fullmatch(mask_unassigned(one.login)) for one in accounts):
        return True
    users = (user for one in accounts for user in users_of(db, forge_url=forge_url, account_id=one.id, login=one.login))
    return any(db.execute(_IS_SERVICE, (user,)).fetchone() for user in users)


def _load_head(db: sqlite3.Connection, repository_id: str, ref: str) -> tuple[str, str | None]:
    """Return the commit that `ref` points to, and its recorded `Causes` as JSON. An unknown ref gives ("", None)."""
    commit, causes_json = db.execute(_HEAD, (repository_id, ref)).fetchone() or ("", None)
    return commit, causes_json


def _with_present_forge_url(db: sqlite3.Connection, causes: Causes) -> Causes:
    """Return `causes` with the present URL of its Git provider, if the provider has moved.

    The links between Pistage users and provider accounts are then stored under the new URL.
    """
    if not causes.forge_url:
        return causes
    (url,) = db.execute(_FORGE_URL, (causes.repository_id,)).fetchone() or ("",)
    if url == causes.forge_url:
        return causes
    row = db.execute(_NEW_URL_OF_OWN_FORGE, (causes.forge_url, causes.repository_id)).fetchone()
    # The repository may have been removed, or given to another provider.
    row = row or db.execute(_NEW_URL_OF_ANY_FORGE, (causes.forge_url,)).fetchone()
    return causes if row is None else replace(causes, forge_url=row[0])


def _with_author_status(db: sqlite3.Connection, causes: Causes, span: RefSpan, pushers: set[ForgeAccount]) -> RefSpan:
    """Record in `span` whether each of its commits has a known pull request author. Return the updated span.

    This applies only if a service account, such as a merge bot, pushed to a branch. Other spans are returned unchanged.
    `are_authors_known` is false if any commit has no recorded author. The commit may have been pushed directly, but the
    provider may also not have reported its merge yet, and the records look the same in both cases.
    """
    if command_version(db) < versions.MERGE_AUTHORS_SINCE:  # a master of an older release is still in the cluster
        return span
    if span.are_authors_known:
        return span
    if not (span.ref.startswith(BRANCHES) and has_service_account(db, causes.forge_url, pushers)):
        return span
    commits = [span.after, *(span.commits or ())]
    rows = db.execute(_ACCOUNTS_OF_COMMITS, (causes.repository_id, span.ref, json.dumps(commits))).fetchall()
    commits_with_author = {commit for _, is_author, commit in rows if is_author}
    return replace(span, are_authors_known=commits_with_author == set(commits))


def _of_span(db: sqlite3.Connection, repository_id: str, span: RefSpan, at: int) -> Causes:
    if (forge := db.execute(_FORGE_URL, (repository_id,)).fetchone()) is None:  # plain Git does not report who pushed
        return Causes(repository_id=repository_id, at=at, has_gap=True)
    return trace_causes(db, Causes(repository_id=repository_id, forge_url=forge[0], at=at, spans=(span,)))


def _trace_span(db: sqlite3.Connection, repository_id: str, span: RefSpan) -> _Trace:
    """Collect the accounts whose recorded pushes moved a ref from the commit `span.before` to `span.after`."""
    if span.ref.startswith(PULL_REQUESTS):
        trace = _trace_pull_request(db, repository_id, span)
    else:
        trace = _trace_chain(db, repository_id, span)
    if span.commits:  # one push can merge several pull requests, as a merge queue does
        for account_json, is_author, _ in db.execute(
            _ACCOUNTS_OF_COMMITS, (repository_id, span.ref, json.dumps(span.commits))
        ):
            accounts = trace.authors if is_author else trace.pushers
            accounts.add(codec.from_json(ForgeAccount, account_json))
    if span.is_repeat:  # the recorded pushes may be those of the commit's first arrival
        trace.is_complete = False
    return trace


def _trace_pull_request(db: sqlite3.Connection, repository_id: str, span: RefSpan) -> _Trace:
    """Trace a pull request's own ref. Its author counts as a pusher, and the trace is complete once that is known."""
    opened_by = db.execute(_AUTHORS_OF_REF, (repository_id, span.ref)).fetchall()
    pushers = {codec.from_json(ForgeAccount, account_json) for (account_json,) in opened_by}
    for _, account_json, _ in db.execute(_PUSHES_OF_COMMIT, (repository_id, span.ref, span.after)).fetchall():
        pushers.add(codec.from_json(ForgeAccount, account_json))
    return _Trace(pushers=pushers, authors=set(), is_complete=bool(opened_by))


def _trace_chain(db: sqlite3.Connection, repository_id: str, span: RefSpan) -> _Trace:
    """Trace a branch or tag, by following its pushes backwards from `span.after`."""
    trace = _Trace(pushers=set(), authors=set(), is_complete=False)
    chain = [span.after]
    for commit in chain:  # the list grows during iteration
        for former, account_json, is_author in db.execute(
            _PUSHES_OF_COMMIT, (repository_id, span.ref, commit)
        ).fetchall():
            account = codec.from_json(ForgeAccount, account_json)
            if is_author:
                trace.authors.add(account)
                continue
            trace.pushers.add(account)
            if _completes_chain(span, former):
                trace.is_complete = True
            elif _can_extend_chain(chain, former):
                chain.append(former)
    return trace


def _completes_chain(span: RefSpan, former: str) -> bool:
    """Return whether a push that started from the commit `former` is the earliest push of `span`."""
    has_created_ref = former == ""
    is_start_unknown = span.before == UNTOLD  # the span then consists of its last push only
    return former == span.before or has_created_ref or is_start_unknown


def _can_extend_chain(chain: list[str], former: str) -> bool:
    """Return whether to look for the push that brought the commit `former`, after visiting the commits in `chain`."""
    return former != UNTOLD and former not in chain and len(chain) < _CHAIN_COMMITS_MAX


def _has_run(db: sqlite3.Connection, repository_id: str, ref: str, commit: str) -> bool:
    return db.execute(_HAS_RUN, (repository_id, ref, commit)).fetchone() is not None
