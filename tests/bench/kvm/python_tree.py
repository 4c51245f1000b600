"""Copies this Python with NumPy into a folder, so that it runs in a guest that has only busybox.

usage: python3 -m kvm.python_tree FOLDER
"""
import importlib
import shutil
import sys
from pathlib import Path

# Answers each line with the result of some work on arrays that it has made before.
SERVER = """\
import sys
import numpy
matrix = numpy.arange(128 * 128.0).reshape(128, 128) / 1e4
column = numpy.arange(1 << 20) * 7919 % 1009
for _ in sys.stdin:
    print("ok" if (matrix @ matrix).sum() > 0 and numpy.bincount(column + 1).sum() == 1 << 20 else "wrong", flush=True)
"""
LAUNCHER = """\
#!/bin/sh
export PYTHONHOME=/python PYTHONPATH=/python/modules PYTHONDONTWRITEBYTECODE=1
exec /python/lib/ld-linux-x86-64.so.2 --library-path /python/lib /python/python3 -S /python/server.py
"""


def copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, target)


def copy_modules(folder: Path) -> None:
    """Copies the modules that are loaded, each at its place below its entry of `sys.path`."""
    roots = sorted((Path(entry) for entry in sys.path if entry), key=lambda root: -len(root.parts))
    for module in list(sys.modules.values()):
        file = Path(getattr(module, "__file__", None) or "")
        root = next((root for root in roots if file.is_relative_to(root)), None)
        if root is not None and file.is_file():
            copy(file, folder / file.relative_to(root))


def copy_libraries(folder: Path) -> None:
    """Copies the shared libraries that are mapped, each under the names of all links to it."""
    mappings = Path("/proc/self/maps").read_text().splitlines()
    for library in {Path(line.split()[-1]) for line in mappings if ".so" in line and ".cpython-" not in line}:
        names = [link.name for link in library.parent.glob("*.so.*") if link.resolve() == library]
        for name in {library.name, *names}:
            copy(library, folder / name)


def main() -> None:
    folder = Path(sys.argv[1])
    importlib.import_module("numpy")

    copy_modules(folder / "modules")
    copy_libraries(folder / "lib")
    copy(Path(sys.executable).resolve(), folder / "python3")
    (folder / "server.py").write_text(SERVER)
    (folder / "serve").write_text(LAUNCHER)


if __name__ == "__main__":
    main()
