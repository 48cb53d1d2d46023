"""Secret storage, encryption and access control on the masters.

`cluster_key` is the root of all keys. `store` encrypts secrets with `encryption`, while `sources` and `vault` read
external ones. `attempt_secrets` decides which secrets an attempt receives, with the checks in `environment_grants`,
`repository_grants`, `agent_grants`, `guarded_code`, `requesting_actions` and `shell_rule`, and the errors in
`missing_secrets`. `secret_values` decides which value a request means. `credentials`, `registries`, `secret_inputs` and
`stored_passwords` store other confidential values as secrets. `id_tokens` signs identity tokens with keys from
`derived_keys` and `rsa_keys`, and `id_token_claims` decides what they claim.

See docs/internals/decisions/0020-secrets.md and docs/internals/decisions/0031-identity-checks.md.
"""
