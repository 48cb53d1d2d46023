"""Definitions: the text of a document in, a plan or a list of findings with their places out.

`make_plan` prepares a document to run, `lint` checks one while it is written, `document_name` gives the name under
which it is registered. `declared_inputs` with `check_inputs`, and `inputs_schema`, say which inputs a definition takes.

Rules of the language that are easy to miss:
- Templates are rendered in `image`, `run`, `command`, `entrypoint`, `on`, `when`, `concurrency`, the values of `with`,
  and in every text of the settings that tasks and steps inherit. They are not rendered in names, keys, `dep`, `needs`,
  `from`, `async`, `priority` and `queue`, nor in `script` with the keys beside it, nor anywhere in pipeline JSON.
- A `script` for which no image is set, and which no container precedes, runs in the image of its language.
- Settings take precedence in this order: beside a `dep`, the step, its group, its definition, then the caller's group
  and definition. Variables, mounts, networks and resources are overridden one by one. Constraints on agents add up.
- `timeout` and `retry` of a group or a definition apply to its task. Those of a step, and of an action used by a `dep`,
  apply to each step, where `retry` repeats the step in its container.
- An action used by a `dep` does not pass keys of tasks (`cleanup_timeout`, `retry.memory`) or of runs (`priority`,
  `notify`) on to the caller. Templates in `notify` do not see the parameters.
- A `concurrency` group is named after its definition unless it has a name, so it may have any name a definition may.
- `image` of a group, or of a definition with `uses`, applies to first steps that get no image from anywhere nearer.
- Null means absent everywhere, also in `with`: a null there declares a parameter that must be given.
- `inputs/__init__.py` describes `inputs`.
- A condition is false for false, null, 0, an empty value, and the text `false`.
"""

from pistage.core.definition.document.findings import Finding
from pistage.core.definition.inputs import Checked, InputFault, Inputs, check_inputs
from pistage.core.definition.planner.planning import Lint, Planned, document_name, lint, make_plan
from pistage.core.definition.readers.scripts import script_document
from pistage.core.definition.source.library import Actions, ActionText, Catalogue, meant_action
from pistage.core.definition.source.metadata import (
    about,
    declared_inputs,
    form_schema,
    inputs_schema,
    name_and_notify,
    parse_schedule,
)
from pistage.core.definition.templates.scope import GIVEN_TO_RUN
