import pytest


@pytest.fixture(scope="session", autouse=True)
def template():
    """These tests need no Debian."""
