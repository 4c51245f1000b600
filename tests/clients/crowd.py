"""Uses COUNT sandboxes at once through three nodes. Prints the number of the leader when it is to be killed.

No client repeats a request whose connection broke, so the leader's gateway is used only before the kill, and the
commands run when the leader's agent is back. All calls in between must succeed with the client's default retries.
"""

import asyncio
import sys

from e2b import AsyncSandbox

from support import URLS, data, fp, new_key

count, key = int(sys.argv[1]), new_key()
fp("vm", "create", "base", "--image", "tiny", "--memory", "128M", "--wait")
fp("snapshot", "create", "base", "base", "--replicas", 3, "--wait")
fp("vm", "rm", "--force", "base")


def through(urls, number):
    url = urls[number % len(urls)]
    return {"api_url": url, "sandbox_url": url, "api_key": key}


async def create(urls, number):
    return (await AsyncSandbox.create(timeout=900, metadata={"n": str(number)}, **through(urls, number))).sandbox_id


async def manage(urls, number, sandbox):
    for _ in range(10):
        await AsyncSandbox.set_timeout(sandbox, 900, **through(urls, number))
        assert (await AsyncSandbox.get_info(sandbox, **through(urls, number + 1))).metadata == {"n": str(number)}
        await asyncio.sleep(0.2)
    return sandbox


async def use(urls, number, sandbox):
    async with await AsyncSandbox.connect(sandbox, **through(urls, number)) as connected:
        assert (await connected.commands.run("echo $E2B_SANDBOX_ID", shell=["sh", "-c"])).stdout == f"{sandbox}\n"


async def main():
    first = await asyncio.gather(*(create(URLS, number) for number in range(count // 2)))
    leader = int(data("status")["leader"].removeprefix("node"))
    others = [url for url in URLS if url != URLS[leader - 1]]
    calls = asyncio.gather(*(manage(others, *one) for one in enumerate(first)),
                           *(create(others, number) for number in range(len(first), count)))
    await asyncio.sleep(0.1)
    print(leader, flush=True)
    sandboxes = await calls
    vms = data("vm", "ls")["items"]
    assert len(vms) == len(set(sandboxes)) == count and len({vm["node"] for vm in vms}) == 3, vms
    await asyncio.gather(*(use(others, *one) for one in enumerate(sandboxes)))
    assert data("vm", "ls")["items"] == []


asyncio.run(main())
