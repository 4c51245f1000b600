"""LangChain's own suite for sandboxes, with its adapter for E2B. Runs with .local/frameworks."""

import pytest
from e2b import Sandbox
from langchain_e2b import E2BSandbox
from langchain_tests.integration_tests import SandboxIntegrationTests


class TestSandbox(SandboxIntegrationTests):
    @pytest.fixture(scope="class")
    def sandbox(self):
        with Sandbox.create(timeout=3600) as sandbox:
            # Two of the tests use this name, which Debian does not install.
            sandbox.commands.run("ln -s python3 /usr/bin/python", user="root")
            yield E2BSandbox(sandbox=sandbox)
