"""End-to-end test that Drone and Woodpecker plugin images run when configured only through `settings`.

The three plugins are small scripts modeled on the documented variables of well-known plugins: one calls webhooks, one
uploads files to a bucket, and one posts to a chat.
"""

import io
import json
import tarfile
from collections.abc import AsyncIterator

import aiohttp
import pytest

from tests.support.e2e.local_runs import Here
from tests.support.e2e.watching import Engine

pytestmark = [pytest.mark.engine]

PLUGINS = {
    "webhook": r"""
        for url in $(echo "$PLUGIN_URLS" | tr , ' '); do
          body="{\"repo\": \"$DRONE_REPO_OWNER/$DRONE_REPO_NAME\", \"build\": $DRONE_BUILD_NUMBER}"
          wget -q -O - --header "Content-Type: $PLUGIN_CONTENT_TYPE" --post-data "$body" "$url"
        done
    """,
    "upload": r"""
        cd "$CI_WORKSPACE"
        for file in $PLUGIN_SOURCE; do
          case ",$PLUGIN_EXCLUDE," in *",${file##*/},"*) continue ;; esac
          [ "$PLUGIN_DRY_RUN" = false ] && echo "$file to $PLUGIN_BUCKET$PLUGIN_TARGET${file#"$PLUGIN_STRIP_PREFIX"}"
        done
        echo "metadata $PLUGIN_METADATA"
    """,
    "notify": r"""
        echo "#$PLUGIN_CHANNEL: $CI_REPO_NAME $CI_COMMIT_BRANCH #$CI_PIPELINE_NUMBER: $CI_PIPELINE_STATUS, $1"
    """,
}

DELIVER = """
name: Deliver
retry: 0
inputs:
  repo: {default: 'https://git.example.org/team/app.git'}
  ref: {default: refs/heads/main}
uses:
  main:
    services: {hook: {image: alpine, command: [sh, -c, RECEIVER], health: test -e /www/cgi-bin/hook}}
    steps:
      - {image: alpine, run: 'mkdir dist; touch dist/app dist/notes dist/debug'}
      - image: pistage-test/upload
        settings:
          bucket: releases
          source: dist/*
          strip_prefix: dist
          target: /v1
          exclude: [debug, trace]
          dry_run: false
          metadata: {'*': {age: 3}}
      - image: pistage-test/webhook
        settings: {urls: ['http://hook/cgi-bin/hook'], content-type: application/json}
      - {image: alpine, run: exit 3}
      - {image: pistage-test/notify, when: failure, settings: {channel: builds}}
"""
RECEIVER = r"""mkdir -p /www/cgi-bin
printf '#!/bin/sh\nprintf "\\r\\nreceived "; cat; echo\n' >/hook; chmod +x /hook; mv /hook /www/cgi-bin/hook
exec httpd -f -p 80 -h /www"""


def context_of(script: str) -> bytes:
    """Return the Docker build context of a plugin image."""
    files = {
        "plugin": f"#!/bin/sh -e\n{script}".encode(),
        "Dockerfile": b'FROM alpine\nCOPY plugin /bin/plugin\nENTRYPOINT ["/bin/plugin"]\nCMD ["as it is"]\n',
    }
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for name, content in files.items():
            about = tarfile.TarInfo(name)
            about.size, about.mode = len(content), 0o755
            archive.addfile(about, io.BytesIO(content))
    return packed.getvalue()


@pytest.fixture
async def plugins(engine: Engine) -> AsyncIterator[None]:
    async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(engine.socket)) as http:
        for name, script in PLUGINS.items():
            asked = {"t": f"pistage-test/{name}", "labels": json.dumps({"pistage.test": "plugin"})}
            async with http.post("http://localhost/build", params=asked, data=context_of(script)) as answer:
                said = await answer.text()
                assert answer.status == 200 and "Successfully tagged" in said, said
        yield
        for name in PLUGINS:
            async with http.delete(f"http://localhost/images/pistage-test/{name}?force=1"):
                pass


@pytest.mark.usefixtures("plugins")
def test_drone_and_woodpecker_plugins_run_from_their_settings(here: Here) -> None:
    assert here.run(DELIVER.replace("RECEIVER", json.dumps(RECEIVER))) == 1
    assert here.printed("Deliver#1").splitlines() == [
        "dist/app to releases/v1/app",
        "dist/notes to releases/v1/notes",
        'metadata {"*": {"age": 3}}',
        'received {"repo": "team/app", "build": 1}',
        "#builds: app main #1: failure, as it is",
    ]
