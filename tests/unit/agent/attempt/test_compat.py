"""Tests of the script that wraps a step with `compat`."""

import re

import pytest

from pistage.agent.attempt.compat import script_of
from pistage.core.plans.compat import WRAPPER_VARIABLES
from pistage.core.plans.plan import Compat
from tests.support.core.definition.documents import only_step


@pytest.mark.parametrize("compat", Compat)
def test_wrapper_sets_the_variables_that_lint_expects(compat: Compat) -> None:
    script = script_of(only_step(f"name: a\nimage: i\ncompat: {compat}\nrun: x\n")) or ""
    before_the_step = script.partition("pistage_code=0")[0]
    assert set(re.findall(r" ([A-Z_]+)=", before_the_step)) == WRAPPER_VARIABLES[compat]
