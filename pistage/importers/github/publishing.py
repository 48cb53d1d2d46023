"""Converts the GitHub actions that send something to PyPI or to a GitHub repository with a token.

In the scripts, `filled` replaces placeholders with the action's inputs, which are in `step.given`:

- `<name>` is a required input, and `<name:text>` has the default `text`.
- `<name?text>` is `text` followed by the input, or nothing if the input is absent.
- `<name!text>` is `text` if the input is true.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.importers.conversion import NotConvertedError
from pistage.importers.github.commands import filled
from pistage.importers.github.drafts import ActionConverter, ActionStep

_DISPATCH: Final = """\
jq -n '{event_type: env.EVENT_TYPE, client_payload: (env.PAYLOAD | fromjson)}' >/tmp/dispatch.json
curl -fsS -H "Authorization: Bearer $DISPATCH_TOKEN" --data-binary @/tmp/dispatch.json \\
  "https://api.github.com/repos/<repository>/dispatches"
"""
#: Pushes a directory to the branch `$PAGES_BRANCH` as a new commit. The script:
#: 1. refuses an empty directory, and refuses to overwrite the branch that is being built;
#: 2. creates a temporary repository that authenticates with `$PAGES_TOKEN`, and continues the branch if it exists;
#: 3. copies the site without .git and .github, and adds the files .nojekyll and, for a custom domain, CNAME;
#: 4. commits if anything changed, and pushes.
_PAGES: Final = """\
site=$(cd "<publish_dir:public>" && pwd); cd "$(mktemp -d)"
[ "$(ls -A "$site")" ] || { echo "$site is empty" >&2; exit 1; }
[ "$PAGES_REPOSITORY $PAGES_BRANCH" != "$GITHUB_REPOSITORY $GITHUB_REF_NAME" ] ||
  { echo "the site would replace its own source branch" >&2; exit 1; }
git init -q; git remote add origin "${{ github.server_url }}/$PAGES_REPOSITORY"
git config credential.helper '!f() { echo username=x-access-token; echo "password=$PAGES_TOKEN"; }; f'
actor=${GITHUB_ACTOR:-ci}; git config user.name "$actor"; git config user.email "$actor@users.noreply.github.com"
if git fetch -q --depth 1 origin "$PAGES_BRANCH"; then git reset -q --soft FETCH_HEAD; fi
tar -chf /tmp/site.tar -C "$site" --exclude ./.git --exclude ./.github .; tar -xf /tmp/site.tar --no-same-owner
touch .nojekyll; [ -z "$PAGES_DOMAIN" ] || [ -e CNAME ] || echo "$PAGES_DOMAIN" >CNAME
git add --all
git diff --cached --quiet || git commit -q -m "deploy: $GITHUB_SHA"
git push origin "HEAD:refs/heads/$PAGES_BRANCH"
"""


def _pypi(step: ActionStep) -> str:
    """Convert the action that uploads packages to PyPI to a `twine upload` command."""
    step.ignore("verbose print-hash")
    if not step.given.keys() & {"password", "repository-url"}:
        step.given["password"] = "${{ secrets.PYPI_TOKEN }}"
        step.say("PyPI does not accept Pistage as a trusted publisher: store an API token as the secret pypi-token")
    options = '<repository-url? --repository-url ><skip-existing! --skip-existing> -u <user:__token__> -p "<password>"'
    return filled(step, f"pip install twine\ntwine upload --non-interactive{options} <packages-dir:dist>/*")


def _dispatch(step: ActionStep) -> str:
    """Convert the action that sends a `repository_dispatch` event to a request to GitHub's API."""
    uses_stored_secret = re.search(r"(?i)secrets\.(?!github_token)", step.given.get("token", ""))
    if not uses_stored_secret:
        raise NotConvertedError("it is converted only with a stored 'token'; within this repository, write 'after'")
    step.given.setdefault("client-payload", "{}")
    exports = step.exports({"token": "DISPATCH_TOKEN", "event-type": "EVENT_TYPE", "client-payload": "PAYLOAD"})
    return exports + filled(step, _DISPATCH)


def _pages(step: ActionStep) -> str:
    """Convert the action that replaces the files of a branch with a site."""
    token = next((key for key in ("github_token", "personal_token") if step.given.get(key)), None)
    if token is None:
        raise NotConvertedError("it is converted only with 'github_token' or 'personal_token'")
    step.ignore("user_name user_email commit_message full_commit_message", "the commit names the actor and its source")
    step.ignore("force_orphan", "the branch keeps its history")
    step.ignore("keep_files=false enable_jekyll=false")
    step.say("it became git push, whose token needs the permission contents: write")
    step.given.setdefault("publish_branch", "gh-pages")
    step.given.setdefault("external_repository", "${{ github.repository }}")
    names = {"publish_branch": "PAGES_BRANCH", "external_repository": "PAGES_REPOSITORY", "cname": "PAGES_DOMAIN"}
    return step.exports({token: "PAGES_TOKEN", **names}) + filled(step, _PAGES)


PUBLISHING_ACTIONS: Final[Mapping[str, ActionConverter]] = {
    "pypa/gh-action-pypi-publish": _pypi,
    "peter-evans/repository-dispatch": _dispatch,
    "peaceiris/actions-gh-pages": _pages,
}
