"""Inputs: the parameters that a definition declares by name and type, and the check of given values against them.

`inputs_field` reads the declaration, `check_inputs` checks values against it, `schema_of` turns it into JSON Schema.

Rules that are easy to miss:
- With `inputs`, no other parameters can be given. The definition's `with` then holds internal values, which may use
  inputs and each other. A name is either an input or such a value.
- An input that is not given has its default. Without a default it has no value, which is an error at once if it is
  `required`, else once something uses it.
- Templates in a default are not rendered, except for one that is `{{ .schedule.NAME }}` alone.
- A text is converted to the type of the input: `3` to a number, `true` to a boolean, `a, b` or `["a", "b"]` to a list.
  So a value means the same on a command line, in a file, in a `with` and in JSON. A number or a boolean given for a
  string becomes the text as it was written.
- Null means absent, as everywhere.
"""

from pistage.core.definition.inputs.checking import FAULT_CODES, Checked, InputFault, chars_in, check_inputs, value_in
from pistage.core.definition.inputs.declaration import Domain, Input, Inputs, InputType
from pistage.core.definition.inputs.parsing import inputs_field
from pistage.core.definition.inputs.schema import schema_of
