"""Git configuration for steps: `safe.directory` and LFS filters.

Steps need it because their checkout was created by the agent's Git, and may be owned by a different user.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.git.program import as_variables

#: Git before 2.38 reads `safe.directory` only from a file. This file replaces the system configuration and includes it.
ANY_OWNER_FILE: Final = ".git/any-owner"
ANY_OWNER: Final = """\
[include]
\tpath = /etc/gitconfig
\tpath = /usr/local/etc/gitconfig
[safe]
\tdirectory = *
"""
#: The LFS clean filter. It uses git-lfs if that is installed. Otherwise it outputs the LFS pointer from the index if
#: the file is unchanged, and the file's content if it has changed. Git passes the content on stdin, and the path as
#: `%f`, which becomes `$1`. `$c` is a temporary copy of stdin, `$s` is its SHA-256, and `:0:$1` is the staged pointer.
_LFS_CLEAN: Final = (
    'f() { if command -v git-lfs >/dev/null; then exec git-lfs clean -- "$1"; fi; '
    'c=$(mktemp) && cat >"$c" || return; s=$(sha256sum <"$c"); '
    'if git cat-file blob ":0:$1" 2>/dev/null | grep -qx "oid sha256:$(echo $s | cut -c-64)"; '
    'then git cat-file blob ":0:$1"; else cat "$c"; fi; r=$?; rm -f "$c"; return $r; }; f %f'
)
#: The LFS smudge filter. It replaces an LFS pointer with the file's content, and fails if that is unavailable. In a
#: repository without an LFS object store, pointers are left unchanged. `$d` is the store, and `$c` is a temporary copy
#: of stdin. `$s` is the file to output: `$d/ab/cd/abcd...` for a pointer with the id `$o` = `abcd...`, otherwise `$c`.
_LFS_SMUDGE: Final = (
    "f() { d=$(git rev-parse --git-common-dir)/lfs/objects; "
    'if [ ! -d "$d" ] || [ "$GIT_LFS_SKIP_SMUDGE" = 1 ]; then exec cat; fi; '
    'if command -v git-lfs >/dev/null; then exec git-lfs smudge -- "$1"; fi; '
    'c=$(mktemp) && cat >"$c" || return; s=$c; '
    'if grep -qx "version https://git-lfs.github.com/spec/v1" "$c"; then o=$(grep "^oid sha256:" "$c" | cut -c12-); '
    "s=$d/$(echo $o | cut -c1-2)/$(echo $o | cut -c3-4)/$o; fi; "
    '[ -f "$s" ] || echo "$1: the checkout lacks this LFS object; install git-lfs, or set GIT_LFS_SKIP_SMUDGE=1" >&2; '
    'cat "$s"; r=$?; rm -f "$c"; return $r; }; f %f'
)
_LFS: Final = {"filter.lfs.clean": _LFS_CLEAN, "filter.lfs.smudge": _LFS_SMUDGE, "filter.lfs.required": "true"}


def git_environment(own: Mapping[str, str], *, has_lfs: bool, has_several_users: bool) -> dict[str, str]:
    """Return the environment variables that let a step run Git commands in the checkout.

    The variables set `safe.directory` and, with `has_lfs`, the Git LFS filters. `own` is the step's own environment,
    whose Git settings are extended, not replaced.
    """
    variables = as_variables({"safe.directory": "*"} | (_LFS if has_lfs else {}), own)
    if has_several_users and "GIT_CONFIG_SYSTEM" not in own:
        variables["GIT_CONFIG_SYSTEM"] = f"{WORKSPACE}/{ANY_OWNER_FILE}"
    return variables
