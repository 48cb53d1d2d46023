"""Builds the history of an environment from a short notation."""

from pistage.core.repositories.releases import OrderedDeployment


def history_of(text: str) -> list[OrderedDeployment]:
    """Parse deployments, oldest first: a letter is a release, `<` marks a rollback and `!` a failure.

    Releases in lower case come from a second task. `+` marks a protected deployment, and `X` is a retirement.
    """
    names = [(word.strip("<!+"), word) for word in text.split()]
    return [
        OrderedDeployment(
            title=name,
            age=age,
            commit=name.upper(),
            task=str(name.islower()),
            release=ord(name),
            watched_contents=name,
            is_rollback="<" in word,
            is_protected="+" in word,
            is_retirement=name == "X",
            has_succeeded="!" not in word,
        )
        for age, (name, word) in reversed(list(enumerate(names)))
    ]
