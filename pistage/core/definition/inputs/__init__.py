"""Inputs: the typed parameters that a pipeline declares, and the validation of supplied values.

`inputs_field` reads the declaration, `check_inputs` validates values against it, and `schema_of` exports it as JSON
Schema. See docs/guides/parameters.md.

Rules that are easy to miss:

- If a file has `inputs`, it accepts no other parameters. Its `with` then holds internal values, which may use inputs
  and each other. A name is either an input or an internal value.
- An omitted input takes its default. Without a default it has no value, which is an immediate error if it is
  `required`, and otherwise an error when it is used.
- Templates in a default are not rendered, unless the whole default is `{{ .schedule.NAME }}`.
- A string is converted to the input's type: `3` to a number, `true` to a boolean, `a, b` or `["a", "b"]` to a list. A
  value therefore means the same on the command line, in a file, in `with` and in JSON. A number or boolean supplied for
  a string input keeps its original spelling.
- Null means absent, as everywhere.
"""

from pistage.core.definition.inputs.checking import (
    FAULT_CODES,
    CheckedInputs,
    InputFault,
    chars_in,
    check_inputs,
    convert_input_value,
)
from pistage.core.definition.inputs.declaration import Input, InputDomain, Inputs, InputType
from pistage.core.definition.inputs.parsing import inputs_field
from pistage.core.definition.inputs.schema import schema_of
