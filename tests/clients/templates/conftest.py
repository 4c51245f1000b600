"""tests/tests/guests/templates.rs starts the cluster, and the registry at FP_REGISTRY."""

import os
from threading import Thread

import pytest
from e2b import Template
from layered import Images


@pytest.fixture(scope="session", autouse=True)
def template():
    """Replaces the fixture that makes `base`, which these tests do not need."""


@pytest.fixture
def image(tmp_path):
    def begin(name="small", password="sesame"):
        return Template(file_context_path=tmp_path).from_image(f"{os.environ['FP_REGISTRY']}/{name}", "ann", password)
    return begin


@pytest.fixture
def images(tmp_path):
    with Images(tmp_path) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def build():
    def run(recipe, name, **options):
        """Builds a template, and returns the lines of its log."""
        log = []
        try:
            Template.build(recipe, name, **{"cpu_count": 1, "memory_mb": 256, **options},
                           on_build_logs=lambda entry: log.append(entry.message))
        finally:
            print(*log, sep="\n")
        return log
    return run
