"""A webhook payload with values of every type."""

PAYLOAD = {
    "ref": "refs/heads/main",
    "commits": [{"id": "a1", "added": ["x", "y"]}, {"id": "b2"}],
    "n": 0,
    "no": False,
    "nothing": None,
    "a-b": {"$c_1": [[1, 2], [3]]},
    "empty": "",
    "0": "zero",
}
