"""Converts GitHub Actions workflows.

`workflow` handles the top-level keys, and passes the rest to `events`, `jobs` and `steps`. `calls` and `inlining`
expand local workflows and composite actions, and `actions` converts the well-known ones. `syntax` parses expressions,
which `expressions` evaluates with `contexts`. `toolchains` replaces the hosted runners, with `images`, `versions` and
`manifests`. `missing_programs` reports what the replacement lacks. `shell_quoting` scans scripts for `contexts`.

`artifacts` converts downloads, `artifact_uploads` uploads and `releases` releases. They share `artifact_paths`.
`call_inputs` passes inputs and secrets for `calls`.
"""
