"""The rule of all differential tests here."""

from typing import NamedTuple

from support import REPOSITORY


class Difference(NamedTuple):
    """Our result where it differs from the original's, and the words with which a page of docs/ says so."""

    ours: object
    page: str
    words: str


def compare(original, ours, difference=None):
    print("original:", repr(original)[:300])
    if difference is None:
        assert ours == original
        return

    assert ours == difference.ours != original
    assert difference.words in " ".join((REPOSITORY / "docs" / difference.page).read_text().split())
