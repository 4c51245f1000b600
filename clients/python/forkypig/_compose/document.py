"""The YAML of Compose files, and the rules by which Compose merges it."""

from collections.abc import Callable, Iterator
from typing import Any

import yaml

# Only the parser in C accepts tabs where Compose does.
_PARSER = getattr(yaml, "CBaseLoader", yaml.BaseLoader)


class Parser:
    """Reads all scalars as texts or None. Unlike PyYAML's loaders, it lets a file define an anchor again.

    A `KEY` with the tag `!reset` or `!override` gets a neighbour `!KEY`, which makes `merge` drop the earlier value.
    """

    def __init__(self, text: str, expand: Callable[[str], str]) -> None:
        self._events = yaml.parse(text, _PARSER)
        self._expand = expand
        self._anchors: dict[str | None, Any] = {}

    def documents(self) -> list[Any]:
        return [self._value(event) for event in self._events if isinstance(event, yaml.NodeEvent)]

    def _children(self) -> Iterator[Any]:
        while not isinstance(event := next(self._events), yaml.CollectionEndEvent):
            yield event

    def _value(self, event: yaml.NodeEvent) -> Any:
        value: Any
        if isinstance(event, yaml.AliasEvent):
            return self._anchors.get(event.anchor)
        if isinstance(event, yaml.ScalarEvent):
            is_null = not event.style and event.value in ("", "~", "null", "Null", "NULL")
            value = None if is_null else self._expand(event.value)
        elif isinstance(event, yaml.SequenceStartEvent):
            value = [self._value(child) for child in self._children()]
        else:
            value = self._mapping()
        self._anchors[event.anchor] = value
        return value

    def _mapping(self) -> dict[str, Any]:
        result: dict[str, Any] = {}
        for first in self._children():
            key = first.value if isinstance(first, yaml.ScalarEvent) else str(self._value(first))
            second = next(self._children())
            result[key] = self._value(second)
            if (tag := getattr(second, "tag", None)) in ("!reset", "!override"):
                result[f"!{key}"] = True
            if tag == "!reset":
                del result[key]

        for inherited in items(result.pop("<<", None)):
            result = section(inherited) | result
        return result


def merge(base: Any, later: Any) -> Any:
    if isinstance(base, dict) and isinstance(later, dict):
        kept = {key: value for key, value in base.items() if f"!{key}" not in later}
        return kept | {key: merge(kept.get(key), value) for key, value in later.items()}
    if isinstance(base, list) and isinstance(later, list):
        return base + later
    return base if later is None and isinstance(base, dict | list) else later


def without_marks(value: Any) -> Any:
    """Drops the `!KEY` entries from a value that will not be merged again."""
    if not isinstance(value, dict):
        return value
    return {key: without_marks(one) for key, one in value.items() if not key.startswith("!")}


def is_true(value: Any) -> bool:
    return str(value).lower() in ("true", "y", "yes", "on")


def section(value: Any, *keys: str) -> dict[str, Any]:
    """Returns a copy of the mapping at `keys`, or an empty one."""
    if not isinstance(value, dict):
        return {}
    return section(value.get(keys[0]), *keys[1:]) if keys else dict(value)


def items(value: Any) -> list[Any]:
    """A single value counts as a list of one."""
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def texts(value: Any) -> list[str]:
    return [item for item in items(value) if isinstance(item, str)]


def field(value: Any, key: str) -> str:
    """Returns `key` of a long form, or the short form that stands for it."""
    text = section(value).get(key, value)
    return text if isinstance(text, str) else ""


def to_mapping(value: Any) -> dict[str, Any]:
    """Turns a list of `NAME=VALUE` and `NAME` into the mapping that means the same."""
    pairs = (text.partition("=") for text in texts(value))
    return section(value) | {name: text if equals else None for name, equals, text in pairs}
