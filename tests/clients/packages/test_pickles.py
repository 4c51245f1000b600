"""A pickle contains only a key that the program has passed itself."""

import copy
import json
import multiprocessing
import pickle

import forkypig
import pytest

from support import URL, new_key


@pytest.mark.parametrize("origin", ["variable", "login"])
def test_a_pickle_lacks_a_key_that_was_found(origin, key, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    logins = tmp_path / "forkypig/logins.json"
    if origin == "login":
        logins.parent.mkdir()
        logins.write_text(json.dumps({"current": "ours", "logins": {"ours": {"url": URL, "key": key}}}))
        monkeypatch.delenv("FORKYPIG_KEY")
    cluster = forkypig.Cluster()
    base = cluster.snapshot("base")
    pickled = pickle.dumps([cluster, base])
    assert key.encode() not in pickled
    assert pickle.loads(pickled)[0].snapshot("base").id == base.id

    logins.unlink(missing_ok=True)
    monkeypatch.setenv("FORKYPIG_KEY", new_key(owner="stranger"))
    _, keyless = pickle.loads(pickled)
    for _ in range(2):
        with pytest.raises(ValueError, match="pickled without its API key"):
            keyless.log()

    # None of these depends on the environment.
    copy.deepcopy(base).log()
    pickle.loads(pickle.dumps(forkypig.Cluster(key=key).snapshot("base"))).log()
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.apply_async(find_base, (cluster,)).get(60).log() == base.log()


def find_base(cluster):
    return cluster.snapshot("base")
