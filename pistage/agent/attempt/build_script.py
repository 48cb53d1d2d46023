"""The shell script of a `build` step: one `docker buildx build` command, with checks before it and outputs after it.

The script's container reaches the private engine and holds the registry logins. A pipeline's strings therefore appear
in it only as quoted values of `--option=`, and never as its variables.

The script is assembled from parts that communicate through shell variables. `$context` and `$dockerfile` are the paths
from the pipeline, and `$digest` and `$image` become the step's outputs.
"""

from __future__ import annotations

import json
import shlex
from base64 import b64encode
from collections.abc import Iterator, Mapping
from typing import Final

from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import CA_BUNDLE
from pistage.agent.runtimes.common.private_engine import DOCKER_HOST
from pistage.agent.step_defaults import NO_PROXY, PROXIES
from pistage.core.plans.build_options import BuildOptions
from pistage.core.plans.builds import BUILT_REPOSITORY
from pistage.core.plans.registries import address_of
from pistage.core.runtimes import PullPolicy

#: The id under which `RUN --mount=type=secret` finds the agent's CA bundle.
_CA_SECRET_ID: Final = "ca-bundle"
CLIENT_VARIABLES: Final = {
    "DOCKER_HOST": DOCKER_HOST,
    "DOCKER_CONFIG": "/tmp/pistage-docker",
    # Buildx would run `git` in the context, and a repository's configuration can make Git run any program.
    "BUILDX_GIT_INFO": "false",
    "BUILDX_GIT_LABELS": "false",
    "BUILDX_METADATA_PROVENANCE": "disabled",
    # The engine fetches tokens, because only it has the routes to all registries.
    "BUILDKIT_NO_CLIENT_TOKEN": "1",
}
# The logins are in this container's file system, so a symbolic link must not lead the builder out of the workspace.
_CHECKS: Final = f"""
fail() {{ printf 'ERROR: %s\\n' "$1" >&2; exit 1; }}
[ -d "$context" ] || fail "there is no directory $context: set 'context'"
[ -f "$dockerfile" ] || fail "there is no file $dockerfile: set 'dockerfile' or 'context'"
for path in "$context" "$dockerfile" "${{dockerfile%/*}}"; do
  case "$(realpath "$path")/" in {WORKSPACE}/*) ;; *) fail "$path is a link that leaves the workspace" ;; esac
done
mkdir -p "$DOCKER_CONFIG"
[ -z "${{LOGINS:-}}" ] || ln -sf "$LOGINS" "$DOCKER_CONFIG/config.json"
""".strip()
# A Dockerfile's COPY keeps file modes, so a world-writable checkout is built from a copy without those permissions.
# The original must stay writable for the users of other steps.
_COPY_CONTEXT: Final = (
    'rm -rf /tmp/pistage-context; umask 022; cp -RP "$context/." /tmp/pistage-context; context=/tmp/pistage-context'
)
# Sets $built to the digest in Buildx's metadata file, and $digest to the digest that the step reports.
_READ_DIGEST: Final = r"""
built=$(sed -n 's/^ *"containerimage.digest": "\(sha256:[0-9a-f]*\)".*/\1/p' "$DOCKER_CONFIG/result")
[ -n "$built" ] || fail "the builder reported no digest"
[ -z "${KEPT_DIGEST:-}" ] || echo "the image is unchanged, so it keeps its earlier digest"
digest=${KEPT_DIGEST:-$built}
""".strip()
# Names an unpushed image. Its tag is $IMAGE_OWNER followed by the digest without "sha256:".
_NAME_UNPUSHED_IMAGE: Final = f'image={BUILT_REPOSITORY}:$IMAGE_OWNER${{digest#*:}}; docker image tag "$built" "$image"'
# `put DIRECTORY NAME VALUE` writes one output or exported variable. It does nothing if DIRECTORY is empty.
_WRITE_OUTPUTS: Final = """
put() { [ -z "$1" ] || printf %s "$3" >"$1/$2"; }
put "$PISTAGE_OUTPUTS" image "$image"; put "$PISTAGE_OUTPUTS" digest "$digest"
put "$PISTAGE_ENV" BUILD_IMAGE "$image"; put "$PISTAGE_ENV" BUILD_DIGEST "$digest"
printf 'image: %s\\n' "${image:-$digest}"
""".strip()


def build_script(
    options: BuildOptions, agent_env: Mapping[str, str], *, repository: str, note: str, is_open: bool
) -> str:
    """Return the script of a build. It needs `agent_env`, `CLIENT_VARIABLES` and the `secret_files`.

    If the build pushes, the step's output `image` is "REPOSITORY@DIGEST", or empty if `repository` is empty. `note` is
    printed at the end. `is_open` tells that the checkout is world-writable, which the files in the image must not be.

    The caller sets $IMAGE_OWNER, which identifies the project and the run's trust in the name of an unpushed image.

    The caller may set two more variables. $LAYER_FLAGS holds further flags for Buildx. If $KEPT_DIGEST is set, the
    script builds nothing, and writes the outputs of its last build again with that digest.
    """
    parts = [
        f"context={shlex.quote(options.context)} dockerfile={shlex.quote(options.dockerfile)}",
        _CHECKS,
        'if [ -z "${KEPT_DIGEST:-}" ]; then',
        *([_COPY_CONTEXT] if is_open else []),
        _build_command(options, agent_env),
        "fi",
        _READ_DIGEST,
        _name_pushed_image(repository) if options.pushes else _NAME_UNPUSHED_IMAGE,
        _WRITE_OUTPUTS,
        shlex.join(["echo", note]) if note else "",
    ]
    return "\n".join(parts)


def secret_files(options: BuildOptions) -> dict[str, str]:
    """Return the contents of the script's secret files, each keyed by the variable that will hold the file's path.

    `SECRET_0`, `SECRET_1` and so on are the build's secrets. `LOGINS` is Docker's config.json with the registry logins.
    """
    files = {f"SECRET_{index}": value for index, value in enumerate(options.secrets.values())}
    auths = {}
    for registry, login in options.logins.items():
        credentials = f"{login.username}:{login.password}"
        auths[address_of(registry)] = {"auth": b64encode(credentials.encode()).decode()}
    if auths:
        files["LOGINS"] = json.dumps({"auths": auths})
    return files


def _build_command(options: BuildOptions, agent_env: Mapping[str, str]) -> str:
    words = [
        "docker buildx build",
        "${LAYER_FLAGS:-}",
        *map(shlex.quote, _flags(options, agent_env)),
        *_secret_flags(options),
        '--metadata-file="$DOCKER_CONFIG/result"',
        '--file="$dockerfile"',
        '"$context"',
    ]
    return " ".join(words)


def _name_pushed_image(repository: str) -> str:
    """Return the command that sets $image to REPOSITORY@DIGEST, or to "" if there is no repository."""
    if not repository:
        return "image="
    return "image=" + shlex.quote(f"{repository}@") + "$digest"


def _secret_flags(options: BuildOptions) -> Iterator[str]:
    """Yield a quoted flag for each secret, such as `--secret=id=token,src="$SECRET_0"`."""
    for index, name in enumerate(options.secrets):
        yield shlex.quote(f"--secret=id={name},src=") + f'"$SECRET_{index}"'


def _flags(options: BuildOptions, agent_env: Mapping[str, str]) -> Iterator[str]:
    # A provenance attestation records the time, so it would give every build another digest.
    yield from ("--progress=plain", "--provenance=false")
    # Without a value, an argument comes from the client's environment, which keeps a proxy's password out of argv.
    yield from (f"--build-arg={name}" for name in agent_env if name.lower() in (*PROXIES, NO_PROXY))
    yield from (f"--build-arg={name}={value}" for name, value in options.args.items())
    yield from (f"--label={name}={value}" for name, value in options.labels.items())
    yield from (f"--tag={tag}" for tag in options.tags)
    yield from (f"--platform={platform}" for platform in options.platforms)
    if CA_BUNDLE in agent_env.values() and _CA_SECRET_ID not in options.secrets:
        yield f"--secret=id={_CA_SECRET_ID},src={CA_BUNDLE}"
    if options.target:
        yield f"--target={options.target}"
    if options.pushes:
        # The layers of a base image from the agent's own store arrive uncompressed.
        yield "--output=type=image,push=true,force-compression=true"
    if options.pull is PullPolicy.ALWAYS:  # otherwise an image that an earlier step has built takes precedence
        yield "--pull"
    if not options.uses_cache:
        yield "--no-cache"
    if options.cache_image:
        yield f"--cache-from=type=registry,ref={options.cache_image}"
    if options.cache_image in options.pushed_names:
        yield f"--cache-to=type=registry,mode=max,ignore-error=true,ref={options.cache_image}"
