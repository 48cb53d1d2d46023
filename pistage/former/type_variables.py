"""Type variables that earlier releases defined in their modules. Current code declares type parameters instead.

Only the names are kept. Their bounds mattered only to a type checker, which does not follow former names.
"""

from typing import ParamSpec, TypeVar

P = ParamSpec("P")
Image_co = TypeVar("Image_co", covariant=True)
Answer = TypeVar("Answer")
Container = TypeVar("Container")
Content = TypeVar("Content")
Document = TypeVar("Document")
E = TypeVar("E")
Entry = TypeVar("Entry")
Item = TypeVar("Item")
K = TypeVar("K")
Record = TypeVar("Record")
Result = TypeVar("Result")
S = TypeVar("S")
T = TypeVar("T")
