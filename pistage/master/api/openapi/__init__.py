"""Generates the OpenAPI document that is served at /openapi.json.

`document` builds it from the route declarations. `schemas` converts the response types to JSON Schema, and uses
`value_schemas` for request bodies and value classes. See docs/reference/api.md.
"""
