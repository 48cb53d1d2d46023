"""Single sign-on (SSO): the masters act as an OpenID Connect (OIDC) client of an identity provider.

`flows` protects a login from the redirect to the callback. `provider` makes the requests, caching `documents`, and
`id_token` validates the result. `claims` extracts the user, and `roles` maps the user's groups to roles. `refusal_page`
displays errors in the browser, and `logout` keeps what a logout needs. `github` adapts `provider` to GitHub.

See docs/operations/sso.md.
"""
