"""A user's day at a laptop, through nginx with TLS."""

import os
import re
import subprocess
import sys

import pytest

from support import REPOSITORY, fp, new_key


@pytest.fixture(scope="module")
def ann(laptop, nginx):
    fp("share", "image", "tiny", "--with", "ann")
    fp("share", "snapshot", "base", "--with", "ann")
    laptop.run(f"fpagent login {nginx['ordinary']} --ca ../ca.pem", new_key(owner="ann"))
    return laptop


def test_the_laptop_has_nothing_else(ann):
    assert ann.run(f"id -un; ls -A /proc {REPOSITORY} | grep -v ':$' | xargs").split() == ["ann"]
    for command in "init", "run --http 127.0.0.1:1", "quickstart", "doctor --boot":
        done = ann.attempt(f"FPAGENT_ADDR= fpagent {command}")
        assert done.returncode == 2 and "needs a host" in done.stderr


def test_the_tutorial(ann):
    tutorial = (REPOSITORY / "docs/tutorial.md").read_text()
    steps = re.findall(r"^\$ (.*)\n((?:[^$`].*\n)*)", tutorial, re.MULTILINE)
    assert len(steps) > 15
    for command, shown in steps:
        output = ann.run(command.replace("node3", "node2"))
        if re.search(r"^fpagent (apply|diff|exec .* wget) ", command):
            assert output == shown
    ann.run("fpagent vm rm --force $(fpagent vm ls | awk 'NR > 1 { print $1 }')")


def test_git_over_ssh_and_apply(ann):
    ann.run("""
        git config --global user.name Ann; git config --global user.email ann@example.org
        fpagent fork @admin/base --name dev
        mkdir -p .ssh && fpagent ssh-config --domain vm >.ssh/config
        fpagent ssh dev 'git init -qb main /src && git -C /src config receive.denyCurrentBranch updateInstead'

        git clone -q dev.vm:/src project && cd project && git checkout -qb main
        seq 9 >numbers; head -c 5M /dev/urandom >large
        git add . && git commit -qm first && git push -q origin main

        fpagent fork dev --name attempt
        fpagent exec attempt -- sh -c 'sed -i s/9/nine/ /src/numbers; echo new >/src/added'
        sed -i s/1/one/ numbers
        fpagent apply attempt:/src .

        git clone -q dev.vm:/src ../second && cmp large ../second/large
        fpagent cp dev:/src/large ../copied && cmp large ../copied
    """)
    assert ann.run("cat project/numbers project/added").split() == ["one", *"2345678", "nine", "new"]


def test_a_silent_stream_outlives_the_proxys_timeout(ann):
    ann.run("fpagent fork @admin/base --name quiet")
    script = """
        fpagent forward quiet 8080:8000 >forwarding & trap "kill $!" EXIT
        fpagent ssh quiet 'sleep 45; echo awake'
        curl -fso /dev/null 127.0.0.1:8080 && echo served
    """
    assert ann.run(script).split() == ["awake", "served"]
    assert "timed out" not in (ann.folder / "nginx.log").read_text()


def test_a_build_takes_the_kernel_from_the_cluster(ann):
    dockerfile = """
        FROM scratch
        COPY busybox /bin/
        RUN --mount=type=secret,id=token ["/bin/busybox", "cp", "/run/secrets/token", "/seen"]
    """
    ann.run("""
        mkdir app && cd app && cp ../../busybox . && printf sesame >../token
        cat >Dockerfile
        fpagent image build . --name app --secret id=token,src=../token --memory 256M
        fpagent fork @app --name built
    """, dockerfile)
    assert ann.run("fpagent exec built -- /bin/busybox cat /seen; ls .cache/fpagent/guest | wc -l") == "sesame1\n"


def test_a_screen(ann):
    script = """
        fpagent vm create desk --image tiny --screen 640x480 --wait >/dev/null
        fpagent vnc desk --port 5900 >serving & trap "kill $!" EXIT
        until [ -s serving ]; do sleep 0.1; done
        bash -c 'head -c 3 </dev/tcp/127.0.0.1/5900'
    """
    assert ann.run(script) == "RFB"


@pytest.mark.parametrize("server, code, advice", [
    ("without upgrades", 1, "proxy_set_header Upgrade"),
    ("sign-in", 1, "redirects to https://sso.test/"),
    ("no gateway", 3, "502"),
])
def test_a_proxy_that_does_not_fit_is_explained(laptop, nginx, key, server, code, advice):
    done = laptop.attempt(f"fpagent login {nginx[server]} --ca ../ca.pem", key)
    assert done.returncode == code and advice in done.stderr, done


def test_tls_is_checked(laptop, nginx, key):
    assert "--ca FILE" in laptop.attempt(f"fpagent login {nginx['guide']}", key).stderr
    assert "write https://" in laptop.attempt(f"fpagent login {nginx['guide'].replace('https', 'http')}", key).stderr


def test_variables_and_https_proxy(laptop, nginx, squid, key):
    def vms(url, proxy):
        return laptop.attempt(f"FORKYPIG_CA=../ca.pem FORKYPIG_URL={url} FORKYPIG_KEY={key} {proxy} fpagent vm ls")

    inner = nginx["guide"].replace("vms.test", "inner.test")
    assert vms(f"{nginx['below a path']}/team", "").returncode == 0
    assert vms(inner, "").returncode == 3
    assert vms(inner, f"HTTPS_PROXY=http://ann:sesame@{squid}").returncode == 0
    assert "the proxy" in vms(inner, f"HTTPS_PROXY=http://{squid}").stderr
    assert vms(nginx["guide"], f"HTTPS_PROXY=http://{squid} NO_PROXY=vms.test").returncode == 0


def test_the_packages_pass_the_proxies_too(laptop, nginx, squid):
    authority = str(laptop.folder / "ca.pem")
    python = """if True:
        import forkypig
        with forkypig.Cluster() as cluster, cluster.snapshot("base").fork()[0] as vm:
            print(vm.run("wc -c", stdin=bytes(3_000_000)).stdout.text)
    """
    typescript = """
        import { Cluster } from "./clients/typescript/dist/index.js";
        const vm = await (await new Cluster().snapshot("base")).fork({ ttlMs: 60_000 });
        console.log(`${(await vm.run("wc -c", { stdin: Buffer.alloc(3_000_000) })).stdout}`);
    """
    direct = {"FORKYPIG_URL": nginx["guide"].replace("vms.test", laptop.server), "SSL_CERT_FILE": authority}
    proxied = {"FORKYPIG_URL": nginx["ordinary"].replace("vms.test", "inner.test"), "NODE_EXTRA_CA_CERTS": authority,
               "https_proxy": f"http://ann:sesame@{squid}", "no_proxy": "none"}

    runs = [([sys.executable, "-c", python], direct)]
    if "FP_TEST_WITHOUT_NODE" not in os.environ:
        subprocess.run(["npm", "run", "--silent", "build"], cwd=REPOSITORY / "clients/typescript", check=True)
        runs.append((["node", "--input-type=module", "-e", typescript], proxied))
    for command, variables in runs:
        output = subprocess.check_output(command, env=os.environ | variables, cwd=REPOSITORY, timeout=300)
        assert int(output) == 3_000_000
