"""Prints the functions of its executable that an x86-64 process enters, and then kills it.

Usage: trace_functions.py PID SECONDS

Each function gets a breakpoint that is removed at its first hit. A sampling profiler
would miss most of the functions of an idle process.
"""

import ctypes
import os
import signal
import subprocess
import sys
from pathlib import Path

PTRACE_PEEKUSER = 3
PTRACE_POKEUSER = 6
PTRACE_CONT = 7
PTRACE_SEIZE = 0x4206
PTRACE_O_TRACECLONE = 0x8
PTRACE_O_EXITKILL = 0x100000
# The offset of the instruction pointer in `struct user`.
RIP_OFFSET = 128
BREAKPOINT = b"\xcc"

ptrace = ctypes.CDLL(None).ptrace
ptrace.argtypes = [ctypes.c_long] * 4
ptrace.restype = ctypes.c_long


def read_functions(process: Path) -> dict[int, str]:
    """Returns the names of the executable's functions by their address in memory."""
    executable = str((process / "exe").readlink())
    mappings = (process / "maps").read_text().splitlines()
    first_mapping = next(line for line in mappings if line.endswith(executable))
    base = int(first_mapping.partition("-")[0], 16)

    symbols = subprocess.check_output(["readelf", "--syms", "--wide", executable], text=True)
    functions = {}
    for line in symbols.splitlines():
        match line.split():
            case [_, offset, _, "FUNC", _, _, section, name] if section != "UND":
                functions[base + int(offset, 16)] = name
    return functions


def attach(process: Path) -> None:
    """Traces all current and future threads."""
    seen: set[Path] = set()
    while threads := set((process / "task").iterdir()) - seen:
        for thread in threads:
            result = ptrace(PTRACE_SEIZE, int(thread.name), 0, PTRACE_O_TRACECLONE | PTRACE_O_EXITKILL)
            # Other threads may have exited, or be traced since their creation.
            if result != 0 and thread.name == process.name:
                sys.exit(f"failed to trace process {process.name}")
        seen |= threads


def trace(process: Path) -> None:
    functions = read_functions(process)
    memory = os.open(process / "mem", os.O_RDWR)
    first_bytes = {address: os.pread(memory, 1, address) for address in functions}
    attach(process)
    for address in functions:
        os.pwrite(memory, BREAKPOINT, address)

    while True:
        thread, status = os.wait()
        if not os.WIFSTOPPED(status):
            continue
        stop_signal = os.WSTOPSIG(status)
        is_ptrace_event = status >> 16 != 0
        if stop_signal == signal.SIGTRAP and not is_ptrace_event:
            address = ptrace(PTRACE_PEEKUSER, thread, RIP_OFFSET, 0) - len(BREAKPOINT)
            os.pwrite(memory, first_bytes[address], address)
            ptrace(PTRACE_POKEUSER, thread, RIP_OFFSET, address)
            print(functions[address])
        ptrace(PTRACE_CONT, thread, 0, 0 if stop_signal == signal.SIGTRAP else stop_signal)


if __name__ == "__main__":
    signal.signal(signal.SIGALRM, lambda *_: sys.exit())
    signal.alarm(int(sys.argv[2]))
    trace(Path("/proc", sys.argv[1]))
