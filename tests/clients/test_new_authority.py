"""Sandboxes that are in use while the cluster's CA is replaced."""

import pytest
from e2b import AuthenticationException, Sandbox

from support import data, fp, new_key, until


@pytest.fixture(scope="session", autouse=True)
def template():
    fp("vm", "create", "base", "--image", "small", "--memory", "128M", "--node", "node1", "--wait", "--timeout", "5m")
    fp("snapshot", "create", "base", "base")
    fp("vm", "rm", "--force", "base")


def are_all_nodes_renewed():
    shown = data("authority", "show")
    signing = shown["signing"]["fingerprint"]
    return shown["phase"] == "renewing" and all(node["certificate"] == signing for node in shown["nodes"])


def test_the_token_of_a_sandbox_works_as_long_as_its_api_key():
    old = Sandbox.create()
    old.files.write("note", "kept")

    for _ in range(2):
        fp("authority", "replace")
        until(are_all_nodes_renewed)
        new = Sandbox.connect(old.sandbox_id, api_key=new_key())
        assert old.files.read("note") == new.files.read("note") == "kept"

        fp("authority", "finish", "--yes")
        assert new.files.read("note") == "kept"
        # The gateway's node may need a moment to learn that the old key has ended.
        with pytest.raises(AuthenticationException):
            until(lambda: not old.files.exists("note"))
        old = new
