"""What a VM's log and its guest must say after any sequence of steps, undos and redos. Knows nothing of the product."""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Line:
    """A finished step."""

    command: str
    marks: frozenset[str]
    """All marks that the guest had at its end."""
    is_overlapped: bool
    """True if another step was running then."""
    has_server: bool = False
    """True if the step has left its program in the background."""

    @property
    def is_quiet(self) -> bool:
        return not self.is_overlapped and not self.has_server


@dataclass
class Model:
    lines: list[Line] = field(default_factory=lambda: [Line("", frozenset(), False)])
    """Newest first, so the index is the N of VM~N. The oldest is the VM's origin."""
    marks: frozenset[str] = frozenset()
    running: int = 0
    undone: list[list[Line]] = field(default_factory=list)
    has_stepped: bool = False
    """True if a step has begun since the last undo. A redo of the next undo is then the last possible one."""

    def begin(self, *marks: str) -> None:
        self.running += 1
        self.has_stepped = True
        self.marks |= set(marks)

    def end(self, command: str, *marks: str) -> None:
        self.running -= 1
        self.marks |= set(marks)
        self.lines.insert(0, Line(command, self.marks, self.running > 0))

    def step(self, command: str, *marks: str) -> None:
        self.begin()
        self.end(command, *marks)

    def detach(self, command: str, mark: str) -> None:
        self.marks |= {mark}
        self.has_stepped = True
        self.lines.insert(0, Line(command, self.marks, False, has_server=True))

    def undo(self, back: int) -> None:
        self.undone = [self.lines] if self.has_stepped else [*self.undone, self.lines]
        self.restore(self.lines[back:])

    def redo(self) -> None:
        target = self.undone.pop()
        if self.has_stepped:
            self.undone = [self.lines]
        self.restore(target)

    def restore(self, lines: list[Line]) -> None:
        self.lines = list(lines)
        self.marks = lines[0].marks
        self.running = 0
        self.has_stepped = False

    def changes(self, back: int, earlier: int) -> frozenset[str]:
        """The marks that were added between two lines."""
        return self.lines[back].marks - self.lines[earlier].marks

    def first_with(self, mark: str) -> int:
        """The oldest line that has a mark."""
        return max(back for back, line in enumerate(self.lines) if mark in line.marks)
