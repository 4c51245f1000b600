"""The screen, keyboard and pointer of a VM."""

import math
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from ._api import Api, call, translated
from ._files import replacing
from .v1 import screen_pb2

Point = tuple[int, int]
Button = Literal["left", "middle", "right"]

_BUTTONS = {
    "left": screen_pb2.POINTER_BUTTON_LEFT,
    "middle": screen_pb2.POINTER_BUTTON_MIDDLE,
    "right": screen_pb2.POINTER_BUTTON_RIGHT,
}
_INPUT_SECONDS = 3600
"""A long text takes minutes. The agent itself gives up on a guest that takes no keys."""


@dataclass(frozen=True)
class Screenshot:
    """A picture of a screen."""

    png: bytes = field(repr=False)
    width: int
    height: int
    checksum: str
    """The same for equal pictures, whatever their scale."""

    def save(self, file: str | Path) -> None:
        """Writes the PNG file."""
        with replacing(Path(file)) as picture:
            picture.write(self.png)

    def _repr_png_(self) -> bytes:
        """Notebooks show the picture."""
        return self.png


@dataclass(frozen=True)
class Screen:
    """The screen, keyboard and pointer of a VM. A point is (x, y), from the top left."""

    _api: Api = field(repr=False, compare=False)
    vm_id: str
    max_width: int

    async def screenshot(
        self, *, changed_from: Screenshot | None = None, still: float = 0, ignored_pixels: int | None = None,
        timeout: float = 60,
    ) -> Screenshot:
        """Returns the picture. First waits until it differs from `changed_from`, and then for `still` seconds of rest.

        In a picture at rest, `ignored_pixels` may change. By default, enough do for a blinking cursor.
        """
        request = screen_pb2.ScreenshotRequest(
            vm=self.vm_id, max_width=self.max_width, changed_from=changed_from.checksum if changed_from else "",
            still_ms=math.ceil(still * 1000), ignored_pixels=ignored_pixels,
        )
        answer = await call(lambda request: self._api.screens.Screenshot(request, timeout=timeout), request)
        return Screenshot(answer.png, answer.width, answer.height, answer.checksum)

    async def move(self, x: int, y: int) -> None:
        """Moves the pointer."""
        await self._send(screen_pb2.InputAction(move=_point((x, y))))

    async def click(self, x: int, y: int, *, button: Button = "left", count: int = 1) -> None:
        """Clicks up to three times."""
        click = screen_pb2.Click(at=_point((x, y)), button=_button(button), count=count)
        await self._send(screen_pb2.InputAction(click=click))

    async def drag(self, start: Point, end: Point, *, button: Button = "left") -> None:
        """Moves the pointer with a button down."""
        drag = screen_pb2.Drag(start=_point(start), end=_point(end), button=_button(button))
        await self._send(screen_pb2.InputAction(drag=drag))

    async def scroll(self, steps: int, *, at: Point | None = None) -> None:
        """Turns the wheel, upwards with a negative number."""
        await self._send(screen_pb2.InputAction(scroll=screen_pb2.Scroll(at=_point(at) if at else None, steps=steps)))

    async def press(self, *keys: str) -> None:
        """Presses and releases keys, one argument after the other: press("ctrl+a", "delete")."""
        await self._send(*(screen_pb2.InputAction(key=one) for one in keys))

    async def type(self, text: str, *, delay: float | None = None) -> None:
        """Types on the US layout, with `delay` after each key. Types nothing if the layout lacks a character."""
        delay_ms = None if delay is None else math.ceil(delay * 1000)
        await self._send(screen_pb2.InputAction(text=text), key_delay_ms=delay_ms)

    async def key_down(self, keys: str) -> None:
        """Holds keys until `key_up`, or until the VM is paused or captured."""
        await self._send(screen_pb2.InputAction(key_down=keys))

    async def key_up(self, keys: str) -> None:
        """Releases keys."""
        await self._send(screen_pb2.InputAction(key_up=keys))

    async def button_down(self, button: Button = "left") -> None:
        """Holds a button until `button_up`, or until the VM is paused or captured."""
        await self._send(screen_pb2.InputAction(button_down=_button(button)))

    async def button_up(self, button: Button = "left") -> None:
        """Releases a button."""
        await self._send(screen_pb2.InputAction(button_up=_button(button)))

    async def _send(self, *actions: screen_pb2.InputAction, key_delay_ms: int | None = None) -> None:
        request = screen_pb2.SendInputRequest(
            vm=self.vm_id, actions=actions, max_width=self.max_width, key_delay_ms=key_delay_ms,
        )
        # Never repeated: a part of the input may have arrived.
        with translated():
            await self._api.screens.SendInput(request, timeout=_INPUT_SECONDS)


def _point(point: Point) -> screen_pb2.Point:
    return screen_pb2.Point(x=point[0], y=point[1])


def _button(name: Button) -> screen_pb2.PointerButton:
    if name not in _BUTTONS:
        raise ValueError(f"{name!r} is not a button: left, middle or right")
    return _BUTTONS[name]
