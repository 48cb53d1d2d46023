"""Tests of the malloc settings of masters and agents, in a separate process because they cannot be undone."""

import subprocess
import sys

BUFFER_MIB, THREADS = 8, 12
#: Prints by how many MiB the process grows if each of many living threads uses one large buffer, in turn.
PROGRAM = f"""
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from pistage.cli.process.memory import keep_freed_memory

def resident_mib():
    return int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0]) // 1024

keep_freed_memory()
before, pools = resident_mib(), [ThreadPoolExecutor(1) for _ in range({THREADS})]
for pool in pools:
    pool.submit(lambda size: len(b"x" * size), {BUFFER_MIB} << 20).result()
print(resident_mib() - before)
"""


def test_retained_memory_does_not_grow_with_the_number_of_threads() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120, check=True)
    assert int(done.stdout) < 3 * BUFFER_MIB
