"""What a Dockerfile takes from its context, and which images it names."""

import posixpath
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from string import Template

_WILDCARDS = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}


class Ignore:
    """The rules of a `.dockerignore`, for paths in its directory."""

    def __init__(self, text: str) -> None:
        lines = [line.strip() for line in text.splitlines() if line.strip() and not line.startswith("#")]
        self._rules = [(_compile(line.removeprefix("!").strip()), not line.startswith("!")) for line in lines]
        self._exceptions = [line for line in lines if line.startswith("!")]

    def ignores(self, path: Path) -> bool:
        """The last rule that matches the path, or a directory above it, decides."""
        return next((ignores for rule, ignores in reversed(self._rules) if rule.match(path.as_posix())), False)

    def may_keep_below(self, folder: Path) -> bool:
        return any("**" in line or line.count("/") >= len(folder.parts) for line in self._exceptions)


def _compile(pattern: str) -> re.Pattern[str]:
    expression = ""
    for token in re.findall(r"\*\*/?|\[[^]]+]|\\?.", posixpath.normpath(pattern).lstrip("/")):
        is_class = len(token) > 2 and token.startswith("[")
        expression += token if is_class else _WILDCARDS.get(token, re.escape(token[-1]))
    return re.compile(expression + "(/|$)")


def sources(text: str) -> list[str]:
    """Returns patterns for all that the instructions may read from the context. In case of doubt, that is `.`."""
    found = []
    for keyword, *words in _instructions(text):
        if keyword in ("COPY", "ADD") and not any(word.startswith("--from=") for word in words):
            found += [word for word in words[:-1] if not word.startswith("--") and "://" not in word]
        if keyword == "ONBUILD" or any(re.match(r"--mount=(?!.*(from=|type=[cst]))", word) for word in words):
            found.append(".")

    if re.search(r"""[$"'\\[]|\*\*""", "".join(found)) or re.search(r"(?i)#\s*escape\s*=", text):
        return ["."]
    return [posixpath.normpath(f"/{pattern}").lstrip("/") or "." for pattern in found]


def images(text: str, arguments: Mapping[str, str | None]) -> set[str]:
    variables: dict[str, str] = {}
    names = set()
    stages = {"scratch"}
    for keyword, *words in _instructions(text):
        if keyword == "ARG":
            for name, _, default in (word.partition("=") for word in words):
                variables.setdefault(name, arguments.get(name) or default.strip("\"'"))
        elif keyword == "FROM":
            words = [word for word in words if not word.startswith("--")]
            names.update(set(words[:1]) - stages)
            stages.update(words[2:])
        elif keyword == "COPY":
            names.update({word.removeprefix("--from=") for word in words if word.startswith("--from=")} - stages)
    return {Template(name).safe_substitute(variables) for name in names if not name.isdigit()}


def _instructions(text: str) -> Iterator[list[str]]:
    """Yields the words of each line, also of those in here-documents."""
    without_comments = re.sub(r"(?m)^[ \t]*(#.*)?\n", "", text)
    for line in re.sub(r"\\[ \t]*\n", "", without_comments).splitlines():
        if words := line.split():
            yield [words[0].upper(), *words[1:]]
