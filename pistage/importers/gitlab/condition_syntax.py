"""Parses the expressions of GitLab's `rules:if`, such as `$CI_COMMIT_TAG || $A == "x" && $B =~ /y/`.

The grammar is:

    condition = test (("&&" | "||") test)*     where "&&" binds more tightly
    test      = "(" condition ")" | operand | operand ("==" | "!=" | "=~" | "!~") operand

This module handles only the structure. The caller converts the tests, because their meaning depends on the variables.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from pistage.core.values.nodes import shortened
from pistage.importers.conversion import NotConvertedError, both, either
from pistage.value import Frozen

#: A token of `rules:if`: a variable, a string, a regular expression, `null`, an operator or any other character.
_TOKEN: Final = re.compile(r"""\$\w+|"[^"]*"|'[^']*'|/(?:\\.|[^/\\])*/i?|null|&&|\|\||[=!][=~]|\S""")
_CONDITION_CHARS_MAX: Final = 2_000
_CONDITION_TOKENS_MAX: Final = 150
_CONDITION_PARENTHESES_MAX: Final = 30
_END_OF_TOKENS: Final = ""


class ConditionSyntaxError(Exception):
    """A condition is malformed. The callbacks of `convert_condition` raise this for an invalid operand."""


def convert_condition(
    source: str, *, lone_operand: Callable[[str], str], comparison: Callable[[str, str, str], str]
) -> str:
    """Convert `source` to a Pistage condition. Raise NotConvertedError if it is malformed or too long.

    `lone_operand` converts a test such as `$NAME`. `comparison` gets a left operand, an operator and a right operand.
    """
    tokens = [_END_OF_TOKENS, *reversed(_TOKEN.findall(source[:_CONDITION_CHARS_MAX]))]
    if (
        len(tokens) > _CONDITION_TOKENS_MAX
        or len(source) > _CONDITION_CHARS_MAX
        or source.count("(") > _CONDITION_PARENTHESES_MAX
    ):
        raise NotConvertedError("the condition is too long")
    try:
        return _Parser(tokens, lone_operand, comparison).parse()
    except ConditionSyntaxError:
        raise NotConvertedError(f"the condition {shortened(source)} cannot be read") from None


class _Parser(Frozen, kw_only=False):
    tokens: list[str]  # a stack, with the next token last
    lone_operand: Callable[[str], str]
    comparison: Callable[[str, str, str], str]

    def parse(self) -> str:
        condition = self._condition()
        if self.tokens != [_END_OF_TOKENS]:
            raise ConditionSyntaxError
        return condition

    def _condition(self) -> str:
        alternatives = [[self._test()]]  # for `a && b || c`, this becomes [[a, b], [c]]
        while self._peek() in {"&&", "||"}:
            if self._take() == "||":
                alternatives.append([])
            alternatives[-1].append(self._test())
        return either(map(both, alternatives))

    def _test(self) -> str:
        left = self._take()
        if left == "(":
            inner = self._condition()
            if self._take() != ")":
                raise ConditionSyntaxError
            return inner
        if self._peek() not in {"==", "!=", "=~", "!~"}:
            return self.lone_operand(left)
        operator = self._take()
        right = self._take()
        return self.comparison(left, operator, right)

    def _peek(self) -> str:
        if not self.tokens:
            raise ConditionSyntaxError
        return self.tokens[-1]

    def _take(self) -> str:
        if not self.tokens:
            raise ConditionSyntaxError
        return self.tokens.pop()
