"""Test that the limit on template parsing applies to a pipeline as a whole, not to each template.

The limit protects planning, the step that expands a pipeline file with very many templates into an executable plan.
"""

import time

import pytest

from pistage.core.definition.templates.template import parse_template
from pistage.core.definition.templates.values import Fuel, TemplateError

#: CPU time of this process, far more than is needed. Without the limits, parsing takes minutes or never finishes.
SECONDS_MAX = 30


def test_parsing_of_templates_is_limited_for_the_whole_plan() -> None:
    fuel = Fuel()
    started = time.process_time()
    with pytest.raises(TemplateError, match="in total"):
        for number in range(1000):
            parse_template("".join(f"{{{{ {number} + {each} }}}}" for each in range(300)), fuel)
    assert time.process_time() - started < SECONDS_MAX
