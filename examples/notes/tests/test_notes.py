"""Each test starts with an empty database, whatever the others write."""

from urllib.request import urlopen

import pytest
from forkypig.pytest_plugin import Stack


@pytest.mark.parametrize("text", ["milk", "eggs"])
def test_a_new_note_is_the_only_one(stack: Stack, text: str) -> None:
    page = urlopen(stack.url, data=f"text={text}".encode()).read().decode()
    assert f"<ul><li>{text}</li></ul>" in page
