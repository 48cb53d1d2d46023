"""Parsing of test and coverage reports into a short summary. Any input is safe, and resource use is bounded.

`cleaning` converts a file to valid UTF-8, `junit` and `coverage` parse it (XML through `xml_events`), and `summary`
encodes the merged result. `reruns` and `source_paths` decide what several reports have in common, `contradictions`
describes what they hold against a success, and `flaky_tests` compares several attempts. See
docs/guides/test-reports.md.
"""

from pistage.core.reports.coverage import CoverageReport
from pistage.core.reports.flaky_tests import passed_on_repeat
from pistage.core.reports.junit import JUnitResults
from pistage.core.reports.summary import summary_of
from pistage.core.reports.xml_events import ReportError
