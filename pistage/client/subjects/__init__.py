"""Groups of API methods that `pistage.client.client.Client` inherits, with one module and class per subject.

Each class extends `calls.Calls`, which sends the requests. The methods for runs, logs, secrets and the cluster are in
`Client` itself. See docs/reference/api.md.
"""
