"""Converts the GitHub actions that set up Rust.

A job gets Rust from conda-forge if one stable toolchain is enough. Otherwise it gets the official image, and a script
that calls rustup.
"""

from __future__ import annotations

import re

from pistage.importers.conversion import NotConvertedError
from pistage.importers.github.caches import cache_downloads
from pistage.importers.github.drafts import ActionStep
from pistage.importers.github.expressions import KnownTerm
from pistage.importers.github.images import RUST_IMAGE
from pistage.importers.github.manifests import rust_channel
from pistage.importers.github.tool_versions import record_version, take_tool
from pistage.importers.github.toolchains import USES_RUSTUP


def set_up_rust(step: ActionStep, default: str = "") -> str:
    """Set up Rust from conda-forge if that is enough. Otherwise use the official image, and return a rustup script.

    The action's own version can name the toolchain, as in `dtolnay/rust-toolchain@stable`.

    `rust_channel` returns the version that the repository's toolchain file selects, or its second argument if there is
    no such file.
    """
    toolchain = step.source("toolchain") or default or step.version
    term = step.scope.term(toolchain)
    # The toolchain of each matrix job. If it is known only during the run, rustup is left to check it.
    names = term.texts.values() if isinstance(term, KnownTerm) else []
    step.provide({"name": term} if step.is_unconditional else {})  # a step that is skipped sets no output
    if not all(re.fullmatch(r"stable|beta|nightly[\d-]*|1\.[\d.]+", one) for one in names):
        raise NotConvertedError(f"this toolchain is not converted: install it with rustup in the image {RUST_IMAGE}")
    options = {"--component": step.text("components"), "--target": f"{step.text('targets')},{step.text('target')}"}
    # For example, " --component clippy --target wasm32-wasip1".
    extras = "".join(f" {flag} {one}" for flag, text in options.items() for one in re.findall(r"[\w.-]+", text))
    if isinstance(term, KnownTerm) and not _needs_rustup(step, list(names), extras):
        take_tool(step, "rust", {job: rust_channel(step.job, one) for job, one in term.texts.items()})
        return ""
    record_version(step, "rust", dict.fromkeys(step.job.scope.jobs, RUST_IMAGE), is_image=True)
    return _rustup_script(toolchain, list(names), extras)


def set_up_rust_of_actions_rs(step: ActionStep) -> str:
    step.ignore("profile")
    selects_toolchain = "true" in [step.text("override"), step.text("default")]
    if not selects_toolchain and step.given.get("toolchain") != "stable":
        raise NotConvertedError("without 'override' it only installs a toolchain: write rustup toolchain install")
    return set_up_rust(step, "stable")


def set_up_rust_with_flags(step: ActionStep) -> str:
    step.ignore("matcher cache-on-failure cache-key cache-shared-key")
    has_cache = step.text("cache") != "false"
    flags = step.word(step.given.pop("rustflags", "-D warnings"))
    override = 'rustup override set "$(rustup default | cut -d" " -f1)"\n' if "toolchain" in step.given else ""
    if override and _has_toolchain_file(step):
        # Only rustup can override the repository's toolchain file. `_needs_rustup` finds this script.
        step.job.scripts.append(override)
    script = set_up_rust(step, "stable")
    cache_downloads(step, "cargo" if has_cache else "")
    if script:  # rustup is used
        script += override
    if flags:
        script += f'echo "RUSTFLAGS=${{RUSTFLAGS-{flags}}}" >>"$GITHUB_ENV"\n'
    return script


def _rustup_script(toolchain: str, names: list[str], extras: str) -> str:
    """Return the script that installs a toolchain with the options `extras`, and makes it the default.

    `toolchain` may be an expression such as `${{ matrix.rust }}`. `names` are its values in the matrix jobs, if known.
    """
    install = f"rustup toolchain install {toolchain} --profile minimal --no-self-update{extras}\n"
    components = "rustup component add --toolchain stable clippy rustfmt\n"  # preinstalled on GitHub's runners
    if len(set(names)) > 1:  # only the matrix jobs with the stable toolchain get them
        components = f'[ "{toolchain}" != stable ] || {components}'
    return f"{install}{components if 'stable' in names else ''}rustup default {toolchain}\n"


def _needs_rustup(step: ActionStep, toolchains: list[str], options: str) -> bool:
    """Return whether the job needs rustup, because conda-forge's Rust is not enough.

    conda-forge provides a single stable toolchain with Clippy and rustfmt. `options` are the `--component` and
    `--target` options that rustup would get.
    """
    job = step.job
    has_toolchain_file = _has_toolchain_file(step)
    # Either an earlier step has set up Rust, or a later step mentions the word "toolchain".
    may_have_other_toolchain = "rust" in job.set_up or job.is_read_later("toolchain")
    if may_have_other_toolchain or not step.is_unconditional:
        return True
    file_needs_rustup = rust_channel(job, default="*") == ""  # "" is a toolchain that only rustup can install
    if file_needs_rustup or (has_toolchain_file and len(set(toolchains)) > 1):
        return True
    is_stable = all(re.fullmatch(r"stable|1\.[\d.]+", one) for one in toolchains)
    other_options = re.sub(r" --component (?:clippy|rustfmt)", "", options)
    if not is_stable or other_options:
        return True
    return USES_RUSTUP.search("\n".join([*job.scripts, job.later_scripts()])) is not None


def _has_toolchain_file(step: ActionStep) -> bool:
    return rust_channel(step.job, default="none") != "none"  # the default is returned only without such a file
