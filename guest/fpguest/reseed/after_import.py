"""Calls `cover` with the module `name` as soon as that has been imported. python.c runs this in Python 3.15."""
import sys

name: str = globals()["name"]
cover = globals()["cover"]


class Finder:
    """Finds the module as the other finders do, and wraps its loader for one call."""

    @staticmethod
    def find_spec(wanted: str, path: object, target: object = None) -> object:
        if wanted != name:
            return None
        sys.meta_path.remove(Finder)  # type: ignore[arg-type]
        spec = sys.modules["_frozen_importlib"]._find_spec(wanted, path, target)

        def exec_module(module: object) -> None:
            del spec.loader.exec_module
            spec.loader.exec_module(module)
            cover(module)

        if spec and type(spec.loader).__name__ == "SourceFileLoader":
            spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, Finder)  # type: ignore[arg-type]
