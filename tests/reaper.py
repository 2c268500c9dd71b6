#!/usr/bin/python3 -IS
"""Runs a test program, and kills the processes that it leaves: reaper.py PROGRAM [ARGUMENT...].

A test that is killed can't stop its nodes and apps, and many of them have a process group or a session of their own.
As a subreaper, this process inherits them all. It ends as the program has, or by the signal that has stopped it.
"""

import ctypes
import os
import signal
import sys

PR_SET_CHILD_SUBREAPER = 36
STOP_SIGNALS = {signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM}


def read(path: str) -> bytes:
    """Returns a file's content. Importing pathlib would delay every test."""
    with open(path, "rb") as file:
        return file.read()


def wait_for(program: int) -> int:
    """Reaps children until the program ends or a stop signal arrives. Returns the exit code, or the negated signal."""
    while (received := signal.sigwait({signal.SIGCHLD, *STOP_SIGNALS})) == signal.SIGCHLD:
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == program:
                return os.waitstatus_to_exitcode(ended[1])
    return -received


def kill_descendants() -> None:
    """Kills one generation at a time, as the children of each become those of this process."""
    while children := [int(pid) for pid in read(f"/proc/self/task/{os.getpid()}/children").split()]:
        for child in children:
            os.kill(child, signal.SIGKILL)
        os.wait()


def main(command: list[str]) -> None:
    """Runs the command without Python's changes to the environment and to signals."""
    if ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        sys.exit("reaper.py: this kernel has no subreapers")
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD, *STOP_SIGNALS})
    variables = (entry.partition(b"=") for entry in read("/proc/self/environ").split(b"\0") if entry)
    environment = {name: value for name, _, value in variables}
    ignored = {signal.SIGPIPE, signal.SIGXFSZ}
    code = wait_for(os.posix_spawnp(command[0], command, environment, setsigmask=mask, setsigdef=ignored))
    kill_descendants()
    if code < 0:
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {-code})
        signal.raise_signal(-code)
    sys.exit(code)


main(sys.argv[1:])
