"""Checks the manual's examples that `test_manual_examples` does not plan or run: settings, fragments and programs."""

import ast
import json

import pytest

from pistage.agent.runtimes.kubernetes.template import load_template
from pistage.config.client import ClientConfig
from pistage.config.layers import load
from pistage.config.services import AgentConfig, MasterConfig
from pistage.errors import PistageError
from tests.support.manual_pipelines import ALL_EXAMPLES, DEFINITIONS, OTHER_PIPELINES
from tests.support.prometheus import promtool


def examples(language):
    return [one for one in ALL_EXAMPLES if one.language == language and one not in (*DEFINITIONS, *OTHER_PIPELINES)]


def each(found):
    assert found
    return pytest.mark.parametrize("example", found, ids=lambda example: example.at)


def saved(example, directory):
    (file := directory / "example.yaml").write_text(example.text, encoding="utf-8")
    return file


POD_TEMPLATES = [one for one in examples("yaml") if one.text.startswith("pod:")]
SCRAPE_CONFIGS = [one for one in examples("yaml") if one.text.startswith("scrape_configs:")]
CHART_VALUES = [one for one in examples("yaml") if one.at.startswith("helm.md")][:1]  # `test_helm.py` renders it


@each([one for one in examples("yaml") if one not in (*POD_TEMPLATES, *SCRAPE_CONFIGS, *CHART_VALUES)])
def test_any_other_yaml_is_a_valid_configuration(example, tmp_path):
    refusals = []
    for kind in (MasterConfig, AgentConfig, ClientConfig):
        try:
            load(kind, environ={}, file=saved(example, tmp_path))
        except PistageError as refusal:
            refusals.append(str(refusal))
    assert len(refusals) < 3, refusals


@each(POD_TEMPLATES)
def test_pod_template_is_accepted(example, tmp_path):
    assert load_template(saved(example, tmp_path)) != load_template(None)


@each(SCRAPE_CONFIGS)
@pytest.mark.promtool
def test_prometheus_accepts_the_scrape_configuration(example, tmp_path):
    promtool("check", "config", "--syntax-only", saved(example, tmp_path))


@each(examples("json"))
def test_json_is_an_object(example):
    assert isinstance(json.loads(example.text), dict)


@each(examples("python"))
def test_python_compiles(example):
    assert compile(example.text, example.at, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
