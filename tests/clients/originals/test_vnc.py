"""A viewer (RFC 6143) has the same effect through `fpagent vnc` as through QEMU's own server."""

import string
import struct
from contextlib import closing

import pytest

import vnc_servers
from comparison import Difference, compare
from support import fp, until
from vnc_servers import KEYS, POINTER, TEXT, Viewer

SHIFT, RIGHT_SHIFT, CTRL, CAPS_LOCK, ALT, RIGHT_ALT = 0xFFE1, 0xFFE2, 0xFFE3, 0xFFE5, 0xFFE9, 0xFFEA
ALT_GR, NUM_LOCK, TAB = 0xFE03, 0xFF7F, 0xFF09
EV_MSC, MSC_SCAN = 4, 4


@pytest.fixture(scope="module")
def machines():
    with vnc_servers.start() as both:
        yield both


def key(symbol, is_down):
    return struct.pack(">BBxxI", 4, is_down, ord(symbol) if isinstance(symbol, str) else symbol)


def tap(*symbols):
    return [key(symbol, is_down) for symbol in symbols for is_down in (1, 0)]


def holding(modifier, messages):
    return [key(modifier, 1), *messages, key(modifier, 0)]


def scan_code(symbol, code):
    return [struct.pack(">BBHII", 255, 0, is_down, symbol, code) for is_down in (1, 0)]


def send(machine, messages):
    """Returns the characters that arrive. A final `zq` marks their end."""
    machine.forget()
    with closing(Viewer(machine)) as viewer:
        for message in messages + tap(*"zq"):
            viewer.link.sendall(message)
            machine.pace()
        until(lambda: machine.recorded(TEXT).endswith(b"zq"))
    return machine.recorded(TEXT)[:-2]


def named(text):
    """QEMU types what the viewer's modifiers make of the US key."""
    return Difference(text, "internals/screens.md", "types the character that it names")


TYPING = {
    "plain characters": (tap(*string.ascii_lowercase, *string.digits, *" `-=[]\\;',./"), None),
    "with Shift": (holding(SHIFT, tap(*'AZ ~!@#$%^&*()_+{}|:"<>?')), None),
    "with the right Shift": (holding(RIGHT_SHIFT, tap(*"A?")), None),
    "capitals without Shift": (tap(*"aBc"), None),
    "Caps Lock": (tap(CAPS_LOCK, *"AB1", CAPS_LOCK, "c"), None),
    "Caps Lock with Shift": (tap(CAPS_LOCK) + holding(SHIFT, tap(*"a!")) + tap(CAPS_LOCK), None),
    "Caps Lock turned off in another window": (tap(CAPS_LOCK, *"Ab"), None),
    "Ctrl": (holding(CTRL, tap(*"cC[ ")), None),
    "Alt": (holding(ALT, tap(*"x.") + holding(SHIFT, tap("X"))), None),
    "Shift with Tab": (holding(SHIFT, tap(TAB)), None),
    "ISO_Left_Tab": (holding(SHIFT, tap(0xFE20)), named(b"\t")),
    "overlapping keys": ([key("a", 1), key("B", 1), key("c", 1), key("a", 0), key("B", 0), key("c", 0)], None),
    "release without a press": ([key("a", 0), key(SHIFT, 0)] + tap("b"), None),
    "keypad digits": (tap(*range(0xFFB0, 0xFFBA)), None),
    "keypad operators": (tap(0xFFAA, 0xFFAB, 0xFFAD, 0xFFAE, 0xFFAF, 0xFF8D), None),
    "keypad after Num Lock": (tap(NUM_LOCK, 0xFFB1, NUM_LOCK, 0xFFB2), None),
    "keypad arrows": (tap(*range(0xFF95, 0xFFA0)), None),
    "characters outside the layout": (tap(*"aäß", 0x10020AC, 0xFE51, 0, "b"), None),
    "scan codes": (scan_code(ord("z"), 0x15) + scan_code(0xF6, 0x27) + scan_code(0xFF52, 0xC8), None),
    "clipboard": ([struct.pack(">BxxxI", 6, 8) + key("x", 1)] + tap("a"), None),
    "signs without Shift": (tap(*"!?"), named(b"!?")),
    "German signs": (holding(SHIFT, tap(*"/=;'")) + tap(*"+#"), named(b"/=;'+#")),
    "French digits": (holding(SHIFT, tap(*"123.")) + tap(*'&"('), named(b'123.&"(')),
    "AltGr": (holding(ALT_GR, tap(*"@[\\")), named(b"@[\\")),
    "AltGr on Windows": (holding(CTRL, holding(RIGHT_ALT, tap(*"@["))), named(b"@[")),
    "symbols for Unicode": (tap(0x1000061, 0x1000031), None),
}


@pytest.mark.parametrize("name", TYPING)
def test_characters(machines, name):
    messages, difference = TYPING[name]
    compare(*(send(machine, messages) for machine in machines), difference)


def repeated_scan_codes(machine):
    """Which repetitions become characters depends on their timing in the guest, so this counts scan codes."""
    send(machine, [key("a", 1)] * 3 + [key("a", 0)])
    return list(struct.iter_unpack("16xHHi", machine.recorded(KEYS))).count((EV_MSC, MSC_SCAN, 0x1E))


def test_repeated_key(machines):
    assert [repeated_scan_codes(machine) for machine in machines] == [4, 4]


SYMBOLS = {
    "BackSpace": 0xFF08, "Tab": TAB, "Return": 0xFF0D, "Pause": 0xFF13, "Sys_Req": 0xFF15,
    "Escape": 0xFF1B, "Muhenkan": 0xFF22, "Henkan_Mode": 0xFF23, "Print": 0xFF61,
    "Insert": 0xFF63, "Menu": 0xFF67, "KP_Enter": 0xFF8D, "KP_Divide": 0xFFAF, "Delete": 0xFFFF,
    "bracketleft": 0x5B, "backslash": 0x5C, "apostrophe": 0x27, "grave": 0x60, "semicolon": 0x3B,
    **dict(zip("Home Left Up Right Down Prior Next End".split(), range(0xFF50, 0xFF58))),
    **dict(zip("Shift_L Shift_R Control_L Control_R".split(), range(0xFFE1, 0xFFE5))),
    **dict(zip("Alt_L Alt_R Super_L Super_R".split(), range(0xFFE9, 0xFFED))),
    **{f"F{number}": 0xFFBD + number for number in range(1, 13)},
}


def pressed(machine):
    return [code for _, code, value in machine.events(KEYS) if value]


def by_names(ours, names):
    ours.forget()
    fp("input", "desk", "--timeout", "5m", *(word for name in names for word in ("key", name)), "type", "zq")
    until(lambda: ours.recorded(TEXT).endswith(b"zq"))
    return pressed(ours)


def test_named_keys(machines):
    """Also gives xdotool's names of these symbols to `fpagent input`."""
    original, ours = machines
    for machine in machines:
        send(machine, tap(*SYMBOLS.values()))
    compare(pressed(original), pressed(ours))
    compare(pressed(original), by_names(ours, SYMBOLS))


def test_keys_that_qemu_has_no_symbol_for(machines):
    """The codes are those of Linux's input-event-codes.h."""
    codes = {"AudioMute": 113, "AudioLowerVolume": 114, "AudioRaiseVolume": 115, "Calculator": 140, "Mail": 155,
             "Favorites": 156, "Back": 158, "Forward": 159, "AudioNext": 163, "AudioPlay": 164, "AudioPrev": 165,
             "AudioStop": 166, "HomePage": 172, "Reload": 173}
    assert by_names(machines[1], [f"XF86{name}" for name in codes])[:-2] == list(codes.values())


def held_after_leaving(machine):
    machine.forget()
    with closing(Viewer(machine)) as viewer:
        viewer.link.sendall(key(CTRL, 1) + key("a", 1))
        until(lambda: len(machine.events(KEYS)) == 2)
    until(lambda: len(machine.events(KEYS)) == 4)
    return sorted(machine.events(KEYS))


def test_keys_come_up_when_the_viewer_leaves(machines):
    compare(*map(held_after_leaving, machines))


def pointer(machine, size, steps):
    """Returns the guest's events, with positions in pixels."""
    machine.set_mode(*size)
    machine.forget()
    with closing(Viewer(machine)) as viewer:
        viewer.send(">BxHi", 2, 1, 0)
        for step in *steps, (0, 0, 0):
            viewer.send(">BBHH", 5, *step)
            machine.pace()
        until(lambda: [one for one in machine.events(POINTER) if one[:2] == (3, 1) and one[2] < 50])
    events = machine.events(POINTER)[:-2]
    return [value * size[code] >> 15 if kind == 3 else (code, value) for kind, code, value in events]


def test_buttons(machines):
    steps = [(buttons, 300, 200) for buttons in (0, 1, 5, 4, 0, 2, 0, 8, 0, 16, 0)] + [(1, 799, 599), (0, 400, 300)]
    compare(*(pointer(machine, (800, 600), steps) for machine in machines))


@pytest.mark.parametrize("size, point", [
    ((1400, 1050), [1399, 1049]), ((1080, 1920), [1000, 5]), ((1080, 2560), [9, 2000]),
])
def test_clicks_in_modes_that_qemu_pads_or_cuts(machines, size, point):
    """Rounding may cost one pixel."""
    hits = (pointer(machine, size, [(0, *point)]) == pytest.approx(point, abs=1) for machine in machines)
    compare(*hits, Difference(True, "internals/screens.md", "Clicks land on their pixel"))


def greeting(machine, version):
    machine.set_mode(640, 480)
    with closing(Viewer(machine, version)) as viewer:
        return viewer.greeting, viewer.size, viewer.format


@pytest.mark.parametrize("version", [b"003.003", b"003.004", b"003.005", b"003.007", b"003.008"])
def test_handshake(machines, version):
    compare(*(greeting(machine, version) for machine in machines))


def painted_pixel(machine, size, pixel_format):
    """Returns the size that the viewer is told, and the last pixel of the second row."""
    machine.set_mode(*size)
    length = pixel_format[0] // 8
    with closing(Viewer(machine)) as viewer:
        viewer.send(">Bxxx4B3H3Bxxx", 0, *pixel_format)
        viewer.send(">BB4H", 3, 0, 0, 0, *viewer.size)
        for _ in range(*viewer.receive(">xxH")):
            x, y, width, height = viewer.receive(">4H4x")
            pixels = viewer.file.read(width * height * length)
            if x < size[0] <= x + width and y <= 1 < y + height:
                return viewer.size, pixels[((1 - y) * width + size[0] - 1 - x) * length:][:length]
    raise AssertionError("the update lacks the pixel")


@pytest.mark.parametrize("size, pixel_format", [
    ((640, 480), (32, 24, 0, 1, 255, 255, 255, 16, 8, 0)),
    ((640, 480), (32, 24, 1, 1, 255, 255, 255, 0, 8, 16)),
    ((648, 480), (16, 16, 0, 1, 31, 63, 31, 11, 5, 0)),
    ((640, 2560), (8, 8, 0, 1, 7, 7, 3, 0, 3, 6)),
])
def test_picture(machines, size, pixel_format):
    compare(*(painted_pixel(machine, size, pixel_format) for machine in machines))
