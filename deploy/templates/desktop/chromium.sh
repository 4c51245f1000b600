# Debian's starter of Chromium reads this file. Chromium opens its port for Playwright only with a profile that is not the
# default one. Without a GPU and background work, an idle browser writes no memory. On a busy host, the dialog
# about a hung page would take the keys that were meant for the page.
# shellcheck shell=sh
CHROMIUM_FLAGS="$CHROMIUM_FLAGS --remote-debugging-port=9222 --user-data-dir=$HOME/.config/browser --no-first-run"
CHROMIUM_FLAGS="$CHROMIUM_FLAGS --password-store=basic --disable-gpu --disable-background-networking --disable-component-update"
CHROMIUM_FLAGS="$CHROMIUM_FLAGS --disable-hang-monitor"
