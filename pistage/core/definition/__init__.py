"""The pipeline file ("definition") compiler: turns the source of a file into a plan or a list of diagnostics.

`build_plan` prepares a file to run, and `lint_pipeline` checks a file while it is being written.
`checked_pipeline_name` returns the name under which it is registered.
`declared_inputs`, `check_inputs` and `inputs_schema` describe a pipeline's inputs.

`source` parses the file, `keys` declares the valid keys, and `readers`, `inputs` and `repository` read their values
with the helpers in `document`. `templates` renders expressions, `planner` builds the plan, and `other_tools` recognizes
the files of other tools. See docs/reference/pipeline-syntax.md.

Rules of the language that are easy to miss:

- Templates are rendered in `image`, `run`, `command`, `entrypoint`, `on`, `when`, `concurrency`, the values of `with`,
  and in every string of the settings that tasks and steps inherit. They are not rendered in names, keys, `dep`,
  `needs`, `from`, `async`, `priority` and `queue`, in `script` and its related keys, or anywhere in pipeline JSON.
- A `script` that has no image and follows no container runs in the default image of its language.
- Settings take precedence in this order: next to a `dep`, the step, its group, its pipeline file, then the caller's
  group and file. Variables, mounts, networks and resources are overridden individually. Agent constraints accumulate.
- `timeout` and `retry` on a group or a file apply to its task. On a step, or on an action called with `dep`, they apply
  to each step, and `retry` repeats the step in its container.
- An action called with `dep` does not pass task keys (`cleanup_timeout`, `retry.memory`) or run keys (`priority`,
  `notify`) on to the caller. Templates in `notify` cannot read the parameters.
- An unnamed `concurrency` group takes the name of its pipeline, so any pipeline name is a valid group name.
- `image` on a group, or on a file with `uses`, applies to first steps that get no image from a closer level.
- Null means absent everywhere. In `with`, a null declares a required parameter.
- `inputs/__init__.py` describes `inputs`.
- A condition is false for false, null, 0, an empty value, and the string `false`.
"""

from pistage.core.definition.document.findings import Finding
from pistage.core.definition.inputs import CheckedInputs, InputFault, Inputs, check_inputs
from pistage.core.definition.planner.planning import (
    Lint,
    PlanningResult,
    build_plan,
    checked_pipeline_name,
    lint_pipeline,
)
from pistage.core.definition.readers.scripts import script_document
from pistage.core.definition.source.library import Actions, ActionText, Catalogue, suggest_action
from pistage.core.definition.source.metadata import (
    declared_inputs,
    file_description,
    form_schema,
    inputs_schema,
    name_and_notify,
    parse_schedule,
)
from pistage.core.definition.templates.scope import GIVEN_TO_RUN
