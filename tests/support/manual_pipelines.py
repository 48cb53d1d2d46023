"""The pipelines of the manual, and the actions that they call."""

import re
from collections.abc import Mapping

from pistage.core.definition import checked_pipeline_name
from pistage.predefined import predefined_actions
from tests.support.manual_examples import examples_of
from tests.support.paths import ROOT

PAGES = [
    "README",
    "index",
    "start/tutorial",
    "start/tutorial-actions",
    *(f"start/{language}" for language in ("python", "node", "go", "java")),
    *(f"guides/{page.stem}" for page in sorted(ROOT.glob("docs/guides/*.md"))),
    "concepts/scheduling",
    "operations/projects",
    "operations/retention",
    "reference/actions",
    "reference/pipeline-syntax",
]
EXAMPLES = [example for page in PAGES for example in examples_of(page)]
DEFINITIONS = [example for example in EXAMPLES if example.language in {"yaml", "json"}]
#: The examples of all pages but the generated key reference, whose examples are checked with their declarations.
ALL_EXAMPLES = [
    example
    for page in ("README", "index", *(f"{one.parent.name}/{one.stem}" for one in sorted(ROOT.glob("docs/*/*.md"))))
    if page != "reference/pipeline-keys" and not (ROOT / f"docs/{page}.md").is_symlink()
    for example in examples_of(page)
]
#: Pipelines on other pages, which are planned but not run.
OTHER_PIPELINES = [
    one for one in ALL_EXAMPLES if one.language == "yaml" and one not in DEFINITIONS and re.search(r"\brun:", one.text)
]
ACTIONS: Mapping[str, str] = predefined_actions() | {
    checked_pipeline_name(one.text): one.text for one in DEFINITIONS if not one.is_of_repository
}
