"""How `counts.py` reads its tools: python3 -B -m unittest discover -s benches"""

import unittest

from counts import callgrind_counts, strace_counts

DUMP = """\
events: Ir
summary: 900
fn=append
0 100
cfn=malloc
calls=7 0
0 300
cfn=free
calls=7 0
0 100
cfn=realloc'2
calls=2 0
0 200
fn=realloc'2
cfn=malloc
calls=1 0
0 50
totals: 900
"""
TRACE = """\
101   io_uring_enter(0x3, 0x1 <unfinished ...>
102   write(0x4, 0x7f00, 0x8) = 0x8
101   <... io_uring_enter resumed>) = 0x1
102   +++ killed by SIGKILL +++
"""


class Counts(unittest.TestCase):
    def test_an_allocation_counts_once(self) -> None:
        self.assertEqual(callgrind_counts(DUMP.splitlines()), {"instructions": 900, "allocations": 9})

    def test_an_interrupted_system_call_counts_once(self) -> None:
        self.assertEqual(strace_counts(TRACE.splitlines()), {"system calls": 2})
