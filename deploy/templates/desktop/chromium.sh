# Debian's starter of Chromium reads this file.
# shellcheck shell=sh

# Chromium opens its port for Playwright only with a profile that is not the default one.
CHROMIUM_FLAGS="$CHROMIUM_FLAGS --remote-debugging-port=9222 --user-data-dir=$HOME/.config/browser --no-first-run"

# Without a GPU and background work, an idle browser writes no memory.
CHROMIUM_FLAGS="$CHROMIUM_FLAGS --password-store=basic --disable-gpu --disable-background-networking --disable-component-update"

# On a busy host, the dialog about a hung page would take the keys that were meant for the page. And a helper process
# that needs over 15 seconds to start would give up, so that its page loads forever.
CHROMIUM_FLAGS="$CHROMIUM_FLAGS --disable-hang-monitor --ipc-connection-timeout=600"
