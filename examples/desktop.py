"""Opens a page once, and clicks something else in each of four forks. Their pictures tell which one to keep."""

from contextlib import ExitStack

import forkypig

# Four buttons of equal width fill the page. Only the third does anything.
PAGE = """
<body style="display: flex; margin: 0; height: 100vh">
<button style="flex: 1">A</button> <button style="flex: 1">B</button>
<button style="flex: 1" onclick="document.body.innerHTML = '<h1 style=font-size:20vw>Found</h1>'">C</button>
<button style="flex: 1">D</button>
<style>button { border: 0; outline: 0; background: pink; font-size: 10vw }</style>
"""
# Where the pointer rests, so that it is the same in all pictures.
CORNER = (0, 0)


def picture_at_rest(vm: forkypig.Vm) -> forkypig.Screenshot:
    """Returns the picture once the browser has done its work. In emulation, it can look still long before that."""
    vm.screen().move(*CORNER)
    vm.run("until desktop-ready; do :; done", timeout=600)
    return vm.screen().screenshot(still=1)


def main() -> None:
    with forkypig.Cluster() as cluster, ExitStack() as cleanup:
        [desk] = cluster.snapshot("desktop").fork(name="desk", ttl=3600)
        cleanup.enter_context(desk)
        desk.write("/tmp/page.html", PAGE)
        desk.screen().press("ctrl+l")
        desk.screen().type("file:///tmp/page.html\n")
        desk.run("xdotool search --sync --name page.html")
        # The clock in the panel would make all pictures differ.
        desk.run("pkill -STOP -x xfce4-panel")
        before = picture_at_rest(desk)

        forks = desk.fork(4, ttl=3600)
        for number, fork in enumerate(forks):
            fork.screen().click(before.width * (2 * number + 1) // 8, before.height // 2)

        for fork in forks:
            after = picture_at_rest(fork)
            if after.checksum == before.checksum:
                print(f"{fork.name}: nothing has changed")
                fork.delete()
            else:
                print(f"{fork.name}: kept; see {fork.name}.png, or `fpagent vnc {fork.name}`")
                after.save(f"{fork.name}.png")


if __name__ == "__main__":
    main()
