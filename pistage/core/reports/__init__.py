"""Reports of tests and of coverage: bytes of files in, a short summary out. Any content is harmless, and is bounded."""

from pistage.core.reports.coverage import CoverageReport
from pistage.core.reports.flaky_tests import passed_on_repeat
from pistage.core.reports.junit import JUnitResults
from pistage.core.reports.summary import summary_of
from pistage.core.reports.xml_events import ReportError
