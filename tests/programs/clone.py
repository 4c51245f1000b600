"""Copies this process as a fork of its VM would, and prints the generators that draw the same value in both copies.

Run it as process 1 of a PID namespace. The copy is process 1 of another one, and no handler of fork(2) runs in it. The
arguments are the generators, as expressions in which each unknown name is a module.
"""
import builtins
import ctypes
import importlib
import os
import sys

CLONE_NEWPID, SYS_FORK = 0x20000000, 57


class Modules(dict[str, object]):
    def __missing__(self, name: str) -> object:
        return getattr(builtins, name, None) or importlib.import_module(name)


def draw() -> list[str]:
    return [repr(eval(expression, {}, Modules())) for expression in sys.argv[1:]]


draw()
libc = ctypes.PyDLL(None)
reader, writer = os.pipe()
assert os.getpid() == 1 and libc.unshare(CLONE_NEWPID) == 0
with open(os.environ["RESEED_COUNTER"], "r+b") as counter:
    counter.write(os.urandom(4))

if libc.syscall(SYS_FORK) == 0:
    os.write(writer, "\n".join(draw()).encode())
    os._exit(0)
os.close(writer)
with open(reader) as pipe:
    others = pipe.read().splitlines()
assert len(others) == len(sys.argv[1:])
print(*(name for name, own, other in zip(sys.argv[1:], draw(), others) if own == other), flush=True)
os._exit(0)
