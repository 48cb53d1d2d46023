"""A scenario for any Git provider: a check that skipped work for a draft does not stay green."""

from tests.support.chaos.cluster import until
from tests.support.forges.previews import PATH, Previews

PIPELINE = """\
on: pull_request
env: {SITE: DIRECTORY}
tasks:
  unit: {run: 'echo {{ .git.pull_request.base_commit }} >"$SITE/base"'}
  slow:
    when: not .git.pull_request.is_draft and 'skip' not in .git.pull_request.labels
    run: exit 1
"""


async def check_drafts_and_labels(previews: Previews) -> None:
    """Edit a pull request of `PIPELINE`. Only webhooks tell the master."""
    site = previews.site
    base = await site.push(PATH, {"README": "base"})
    number, commit = await site.open_pull_request(PATH, "fix")

    async def check(count: int, *states: str) -> None:
        await previews.ended(number, count=count)

        async def has_result() -> bool:
            posted = (await site.statuses(PATH, commit)).get("Pistage/preview", {})
            return posted.get("state") in states and posted["description"].startswith(f"#{count} ")

        await until(has_result, 60)

    await check(1, "failure", "failed")
    await site.push(PATH, {"later": "main moves"})
    await site.set_draft(PATH, number, is_draft=True)
    await check(2, "success")
    await site.set_draft(PATH, number, is_draft=False)
    await check(3, "failure", "failed")
    await site.add_label(PATH, number, "skip")
    await check(4, "success")
    assert previews.deployed == {"base": base}
